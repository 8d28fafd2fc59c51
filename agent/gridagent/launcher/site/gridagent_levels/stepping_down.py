"""Take a process from the level `live` to `checkpoint`, when an adapter cannot serve its training run.

That shows only once the run has begun. So at `live`, each run has its callback ready, but not attached.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from . import CHECKPOINT, LEVEL, LIVE, choosing
from .continuing import RESUME, START_UP
from .report import tell

_attachers: list[Callable[[bool], bool]] = []  #: of the runs that are under way, the innermost last


def _is_live() -> bool:
    """Return whether the adapters come first in this process."""
    return os.environ.get(LEVEL) == LIVE


@contextlib.contextmanager
def with_callback(output: str, attach: Callable[[bool], bool]) -> Iterator[None]:
    """Enclose a run, and attach its callback: at once, or at `live` only if the run steps down.

    `output` is the run's folder. `attach` is told whether the run may still resume,
    and returns whether the callback can serve it.
    """
    START_UP.reaches_training(output)
    if not (_is_live() and os.environ.get(RESUME) == "1"):
        START_UP.end()
    if not _is_live():
        attach(True)
        yield
        return
    _attachers.append(attach)
    try:
        yield
    finally:
        _attachers.pop()


def step_down(why: str) -> None:
    """Have the run take checkpoints through its callback, if that can serve it.

    The process stays at that level, and the job's later processes begin at it: they must load these saves.
    """
    if not (_attachers and _is_live() and _attachers[-1](False)):
        return
    os.environ[LEVEL] = CHECKPOINT
    choosing.rule_out_live(why)
    tell(why=why)
