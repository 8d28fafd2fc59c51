"""Print whether a script supports handover, and check a framework's version."""

import sys
from collections.abc import Iterable
from importlib import metadata
from typing import Any

from gridagent.train.exit import print_notice

#: The adapters use private parts of these, which change between minor releases.
TESTED = {
    "transformers": ("5.27",),
    "accelerate": ("1.16",),
    "lightning": ("2.6",),
    "pytorch_lightning": ("2.6",),
    "torchtitan": ("0.2.2",),  # its patch releases rearrange the trainer too
}


class Notices:
    """Prints the notice of a process, and records that it was given."""

    def __init__(self) -> None:
        self.given = False

    def show(self, text: str) -> None:
        """Print the line."""
        self.given = True
        print_notice(text)

    def warn_no_handover(self, why: str) -> None:
        """Warn that the script runs without handover."""
        self.show(f"WARNING: training continues without handover: {why}")


def version_of(package: str) -> str:
    """Return the version of an imported package."""
    return str(getattr(sys.modules.get(package), "__version__", "") or metadata.version(package))


def untested(*packages: str, needs: Iterable[tuple[Any, str]] = ()) -> str:
    """Return why an adapter must stay disabled, or "". `needs`: objects and private names they must have."""
    for package in packages:
        version = version_of(package)
        if not any(f"{version}.".startswith(f"{tested}.") for tested in TESTED[package]):
            return (
                f"{package} {version} is not tested with this gridagent; tested: {', '.join(TESTED[package])}"
            )
    for owner, names in needs:
        if missing := [name for name in names.split() if not hasattr(owner, name)]:
            return f"this build of {packages[0]} has no {missing[0]}, which gridagent uses"
    return ""


NOTICES = Notices()
