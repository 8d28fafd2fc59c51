"""Take a process from the level `live` to `checkpoint`, when an adapter cannot serve its training run.

That shows only once the run has begun. So at `live`, each run has its callback ready, but not attached.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from . import CHECKPOINT, LEVEL, LIVE, SAVES_ARE_LOCAL, SAVES_FOLDER, choosing
from .continuing import RESUME, START_UP
from .report import one_line, say, tell
from .saves import RunSaves, has_saves

_attachers: list[Callable[[bool], bool]] = []  #: of the runs that are under way, the innermost last


def _is_live() -> bool:
    """Return whether the adapters come first in this process."""
    return os.environ.get(LEVEL) == LIVE


@contextlib.contextmanager
def with_callback(
    output: str, attach: Callable[[bool], bool], resume: Callable[[RunSaves], object]
) -> Iterator[None]:
    """Enclose a run, and attach its callback: at once, or at `live` only if the run steps down.

    Args:
        output: The run's folder.
        attach: Is told whether the run may still resume, and returns whether the callback can serve it.
        resume: Has the run resume from the newest of these saves, without the callback.
    """
    START_UP.reaches_training(output)
    waits_for_checkpoint = _is_live() and os.environ.get(RESUME) == "1"
    if not waits_for_checkpoint:
        START_UP.end()
    if not _is_live():
        attach(True)
        yield
        return
    if START_UP.take_continuation() and not waits_for_checkpoint:
        _resume_from_scripts_save(output, resume)
    _attachers.append(attach)
    try:
        yield
    finally:
        _attachers.pop()


def _resume_from_scripts_save(output: str, resume: Callable[[RunSaves], object]) -> None:
    """gridctl may have no checkpoint yet, or no room for one. The script's own is then the newest state."""
    folder = os.environ[SAVES_FOLDER]
    if os.environ.get(SAVES_ARE_LOCAL) or has_saves(folder):
        return
    try:
        resume(RunSaves(folder, output))
    except Exception as error:  # the script then begins as it would without gridctl
        say(f"cannot resume from the script's checkpoint: {one_line(error)}")


def step_down(why: str) -> None:
    """Have the run take checkpoints through its callback, if that can serve it.

    The process stays at that level, and the job's later processes begin at it: they must load these saves.
    """
    if not (_attachers and _is_live() and _attachers[-1](False)):
        return
    os.environ[LEVEL] = CHECKPOINT
    choosing.rule_out_live(why)
    tell(why=why)
