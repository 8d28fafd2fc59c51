"""Choose the level of a job's ranks: the highest that is allowed, and shown to work on their stack."""

from __future__ import annotations

import contextlib
import json
import os
from typing import NamedTuple

from gridagent.inject.constants import (
    CHECKPOINT,
    FRAMEWORK_SAVES,
    LEVELS,
    LIGHTNING,
    LIVE,
    RESTART,
    RESUME,
    SESSION,
    START_FOLDER,
    TRAINER,
)
from gridagent.inject.levels import self_test
from gridagent.inject.levels.stack import Stack, describe, highest_level, needs_self_test

_WITHOUT_ADAPTER = "level-lowered.json"


class LevelChoice(NamedTuple):
    """How a job's ranks are protected."""

    level: str
    why: str = ""  #: why that is lower than what was allowed
    framework_saves: bool = False  #: see `FRAMEWORK_SAVES`


def choose(allowed: str, framework: str) -> LevelChoice:
    """Return how this process is protected.

    Ranks at different levels would wait for each other in vain. So the first rank of a start that has an
    answer gives it for all.
    """
    if allowed == RESTART:
        return LevelChoice(RESTART)
    folder = os.environ.get(START_FOLDER, "")
    if lowered := _read(folder, _WITHOUT_ADAPTER):
        return lowered
    name = f"level-{allowed}-{framework}.json"
    if agreed := _read(folder, name):
        return agreed
    own = _best_on(describe(framework), allowed)
    _offer(folder, name, own)
    return _read(folder, name) or own


def rule_out_adapter(why: str) -> None:
    """Have this start's later processes leave the saves to the framework."""
    _offer(
        os.environ.get(START_FOLDER, ""), _WITHOUT_ADAPTER, LevelChoice(CHECKPOINT, why, framework_saves=True)
    )


def is_outdated() -> bool:
    """Return whether this process has chosen an adapter, and a rank has ruled that out since."""
    is_ruled_out = bool(_read(os.environ.get(START_FOLDER, ""), _WITHOUT_ADAPTER))
    return is_ruled_out and not os.environ.get(FRAMEWORK_SAVES)


def _best_on(stack: Stack, allowed: str) -> LevelChoice:
    level, why = highest_level(stack)
    if LEVELS.index(allowed) <= LEVELS.index(level):
        level, why = allowed, ""
    if level == LIVE and not (why := _why_not(LIVE, stack)):
        return LevelChoice(LIVE)
    if not stack.has_agent:
        why = why or highest_level(stack)[1]
    elif not os.environ.get(FRAMEWORK_SAVES):
        # A job with a checkpoint has shown that it can take one, and each load is checked.
        is_tried = stack.framework in (SESSION, TRAINER, LIGHTNING) and os.environ.get(RESUME) != "1"
        if not (failure := is_tried and _why_not(CHECKPOINT, stack)):
            return LevelChoice(CHECKPOINT, why)
        why = failure
    if stack.framework == SESSION and not os.environ.get(FRAMEWORK_SAVES):
        return LevelChoice(RESTART, why)
    if stack.framework in (TRAINER, LIGHTNING) and (failure := _why_not(self_test.FRAMEWORK_SAVE, stack)):
        return LevelChoice(RESTART, failure)
    return LevelChoice(CHECKPOINT, why, framework_saves=True)


def _why_not(trial: str, stack: Stack) -> str:
    if needs_self_test(stack) and (failure := self_test.failure_at(trial, stack)):
        return f"the self-test of {self_test.subject_of(trial)} fails with {stack.text} ({failure})"
    return ""


def _read(folder: str, name: str) -> LevelChoice | None:
    with contextlib.suppress(OSError, ValueError):
        if name in os.listdir(folder):  # NFS remembers that a name was missing, until the folder is listed
            with open(os.path.join(folder, name), encoding="utf-8") as file:
                return LevelChoice(*json.load(file))
    return None


def _offer(folder: str, name: str, choice: LevelChoice) -> None:
    """Create the file, unless it exists. A container may not see the folder, and then decides alone."""
    if not folder:
        return
    draft = os.path.join(folder, f".{os.urandom(8).hex()}")
    with contextlib.suppress(OSError):
        try:
            with open(draft, "w", encoding="utf-8") as file:
                json.dump(choice, file)
            os.link(draft, os.path.join(folder, name))
        finally:
            os.unlink(draft)
