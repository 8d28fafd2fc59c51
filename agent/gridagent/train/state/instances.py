"""Find live objects of a library's class that the script has not registered."""

import gc
import sys
from typing import Any


def instances(module: str, name: str) -> list[Any]:
    """Return all instances of a class. Imports nothing; if the module is loaded, it scans the whole heap."""
    kind = getattr(sys.modules.get(module), name, None)
    if kind is None:
        return []
    is_frozen = gc.get_freeze_count() > 0  # `gc.freeze` hides objects
    if is_frozen:
        gc.unfreeze()
    objects = gc.get_objects()
    if is_frozen:
        gc.freeze()
    # Not isinstance: that would run the code of proxies and lazy modules.
    return [found for found in objects if type.__subclasscheck__(kind, type(found))]
