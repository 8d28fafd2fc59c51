"""Keep a restarted fit in its `version_N` folders. Lightning would number new ones."""

import os
import re
from typing import Any

_VERSION = re.compile(r"version_[0-9]+")


def read(trainer: Any) -> dict[str, Any]:
    """Return each logger's version and each folder of checkpoints, by where it is apart from its number."""
    return {place: vars(owner)[attribute] for place, owner, attribute in _numbered(trainer)}


def put_back(trainer: Any, folders: dict[str, Any]) -> None:
    """Set what `read` has returned. A script that now writes elsewhere keeps its new folders."""
    by_real_place = {_real(place): value for place, value in folders.items()}
    for place, owner, attribute in _numbered(trainer):
        if (value := by_real_place.get(_real(place))) is not None:
            setattr(owner, attribute, value)


def _real(place: str) -> tuple[str, str]:
    """A dated folder may be a link to the job's."""
    owner, _, folder = place.partition(" ")
    return owner, os.path.realpath(folder)


def _numbered(trainer: Any) -> list[tuple[str, Any, str]]:
    found = []
    for logger in trainer.loggers:
        if hasattr(type(logger), "_get_next_version") and not isinstance(
            vars(logger).get("_version", ""), str
        ):
            found.append((f"{type(logger).__name__} {logger.root_dir}", logger, "_version"))
    for index, callback in enumerate(trainer.checkpoint_callbacks):
        if _VERSION.search(folder := str(vars(callback).get("dirpath"))):
            found.append((f"{index} {_VERSION.sub('', folder)}", callback, "dirpath"))
    return found
