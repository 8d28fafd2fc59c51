"""Take a process from the level `live` to `checkpoint`, when an adapter cannot serve its training run.

That shows only once the run has begun. So at `live`, each run has its callback ready, but not attached.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator

from . import CHECKPOINT, LEVEL, LIVE, choosing
from .report import tell

_attachers: list[Callable[[], bool]] = []  #: of the runs that are under way, the innermost last


def is_live() -> bool:
    """Return whether the adapters come first in this process."""
    return os.environ.get(LEVEL) == LIVE


@contextlib.contextmanager
def callback_ready(attach: Callable[[], bool]) -> Iterator[None]:
    """Enclose a run. `attach` adds its callback, and returns whether that can serve it."""
    _attachers.append(attach)
    try:
        yield
    finally:
        _attachers.pop()


def step_down(why: str) -> bool:
    """Have the run take checkpoints through its callback, and return whether it will.

    The process stays at that level, and the job's later processes begin at it: they must load these saves.
    """
    if not (_attachers and is_live() and _attachers[-1]()):
        return False
    os.environ[LEVEL] = CHECKPOINT
    choosing.rule_out_live(why)
    tell(why=why)
    return True
