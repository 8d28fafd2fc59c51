"""Keep persistent evaluation workers in step with the rank's random state.

Such workers draw a seed from torch's generator when they start, and at no later evaluation. So a process that
takes a rank over must start them without that draw, and a rank that goes back must draw again.
"""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from gridagent.train.state.rng import Rng


class EvalWorkers:
    """`step` moves with the rank. Its `started_loaders` are the keys of the loaders that have drawn.

    Args:
        loaders: returns the evaluation loaders that the framework keeps now.
    """

    def __init__(self, loaders: Callable[[], dict[str, Any]], step: SimpleNamespace) -> None:
        self._loaders = loaders
        self._step = step
        self._noted: tuple[str, ...] = ()
        self._at_first_note: tuple[str, ...] | None = None  #: stands in for a state from before any note
        self._inherited: set[str] = set()  #: they have drawn in an earlier process

    def note(self) -> None:
        """Call it after each step, and before and after each evaluation."""
        if getattr(self._step, "started_loaders", None) == self._noted == () and not self._running():
            self._at_first_note = self._at_first_note or ()
            return
        if self._at_first_note is None:
            self._at_first_note = self._noted = tuple(sorted(self._running()))
        restored = tuple(getattr(self._step, "started_loaders", self._at_first_note))
        if restored != self._noted:
            self._inherited = set(restored)
            for key in self._running() - self._inherited:
                self._loaders()[key]._iterator = None
        self._noted = tuple(sorted(self._running() | self._inherited))
        if self._noted != getattr(self._step, "started_loaders", None):
            self._step.started_loaders = self._noted

    def start_inherited(self) -> None:
        """Start the workers that have drawn in an earlier process. Call it after `note`."""
        for key, loader in self._loaders().items():
            if key in self._inherited and getattr(loader, "_iterator", True) is None:
                generator = getattr(loader, "generator", None)
                before = Rng.read({"loader": generator} if generator is not None else {})
                iter(loader)
                before.put_back()

    def _running(self) -> set[str]:
        return {key for key, one in self._loaders().items() if getattr(one, "_iterator", None) is not None}
