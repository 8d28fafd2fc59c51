"""Find live objects of a library's class that the script has not registered."""

import gc
import sys
from typing import Any


def instances(module: str, name: str) -> list[Any]:
    """Return all instances of a class. Imports nothing; if the module is loaded, it scans the whole heap."""
    kind = getattr(sys.modules.get(module), name, None)
    if kind is None:
        return []
    # Not isinstance: that would run the code of proxies and lazy modules.
    return [found for found in gc.get_objects() if type.__subclasscheck__(kind, type(found))]
