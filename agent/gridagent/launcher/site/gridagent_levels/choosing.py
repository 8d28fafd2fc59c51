"""Choose the level of a job's ranks: the highest that is allowed, and shown to work on their stack."""

from __future__ import annotations

import contextlib
import json
import os

from . import CHECKPOINT, LEVEL, LEVELS, LIGHTNING, LIVE, RESTART, SESSION, START_FOLDER, TRAINER, self_test
from .stack import Stack, describe, highest_level, needs_self_test

_NOT_LIVE = "level-lowered.json"


def choose(allowed: str, framework: str) -> tuple[str, str]:
    """Return the level of this process, and why it is lower than `allowed`.

    Ranks at different levels would wait for each other in vain. So the first rank of a start that has an
    answer gives it for all.
    """
    if allowed == RESTART:
        return RESTART, ""
    folder = os.environ.get(START_FOLDER, "")
    if allowed == LIVE and (lowered := _read(folder, _NOT_LIVE)):
        return lowered
    name = f"level-{allowed}-{framework}.json"
    if agreed := _read(folder, name):
        return agreed
    own = _best_on(describe(framework), allowed)
    _offer(folder, name, own)
    return _read(folder, name) or own


def rule_out_live(why: str) -> None:
    """Have this start's later processes choose the level `checkpoint`."""
    _offer(os.environ.get(START_FOLDER, ""), _NOT_LIVE, (CHECKPOINT, why))


def is_outdated() -> bool:
    """Return whether this process has chosen `live`, and a rank has ruled that out since."""
    return os.environ.get(LEVEL) == LIVE and bool(_read(os.environ.get(START_FOLDER, ""), _NOT_LIVE))


def _best_on(stack: Stack, allowed: str) -> tuple[str, str]:
    level, why = highest_level(stack)
    if LEVELS.index(allowed) <= LEVELS.index(level):
        level, why = allowed, ""
    if level == LIVE:
        if not (why := _why_not(LIVE, stack)):
            return LIVE, ""
        level = CHECKPOINT
    if stack.framework == SESSION and not stack.has_agent:
        return RESTART, why or highest_level(stack)[1]
    if stack.framework in (SESSION, TRAINER, LIGHTNING) and (failure := _why_not(CHECKPOINT, stack)):
        return RESTART, failure
    return CHECKPOINT, why


def _why_not(level: str, stack: Stack) -> str:
    if needs_self_test(stack) and (failure := self_test.failure_at(level, stack)):
        return f"the self-test of level {level} fails with {stack.text} ({failure})"
    return ""


def _read(folder: str, name: str) -> tuple[str, str] | None:
    with contextlib.suppress(OSError, ValueError):
        if name in os.listdir(folder):  # NFS remembers that a name was missing, until the folder is listed
            with open(os.path.join(folder, name), encoding="utf-8") as file:
                level, why = json.load(file)
            return level, why
    return None


def _offer(folder: str, name: str, choice: tuple[str, str]) -> None:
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
