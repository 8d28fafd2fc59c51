"""Let an optimizer's state be copied beside the next step, by making its next update wait for the copy."""

import contextlib
from collections.abc import Callable

from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.eligibility import wrapper_optimizer


class Overlap:
    """One hook on each optimizer, for all who copy. For the training thread."""

    def __init__(self, state: RankState) -> None:
        self.waits: list[Callable[[], None]] = []  #: each returns once its copy has ended
        self._state = state
        self._is_possible: bool | None = None  #: None until the optimizers have our hooks
        self._hooks = contextlib.ExitStack()

    def is_possible(self) -> bool:
        """An engine, or a wrapper around the optimizer, may write its state before any hook is called."""
        if self._is_possible is None:
            self._is_possible = not (self._state.engines or wrapper_optimizer(self._state))
            hook = ErrorBoundary("wait for a copy of the state").around(self.wait)
            for optimizer in self._state.optimizers.values() if self._is_possible else ():
                self._hooks.enter_context(optimizer.register_step_pre_hook(hook))
        return self._is_possible

    def rule_out(self) -> None:
        """Note that a copy was torn all the same. May be called from any thread."""
        self._is_possible = False

    def wait(self) -> None:
        """Wait until no copy reads the live state any more."""
        for wait in self.waits:
            wait()

    def close(self) -> None:
        """Take the hooks off the optimizers."""
        self._hooks.close()
