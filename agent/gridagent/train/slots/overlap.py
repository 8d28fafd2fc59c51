"""Let an optimizer's state be copied beside the next step, by making its next update wait for the copy."""

import contextlib
from collections.abc import Callable

from gridagent.train.common import device
from gridagent.train.common.guard import ErrorBoundary
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.eligibility import wrapper_optimizer


class Overlap:
    """One hook on each optimizer, for all who copy. For the training thread."""

    def __init__(self, state: RankState) -> None:
        self.waits: list[Callable[[], None]] = []  #: after each, no write can overtake its copy
        self._state = state
        self._is_possible: bool | None = None  #: None until the optimizers have our hooks
        self._has_seen_update = False
        self._hooks = contextlib.ExitStack()

    def is_possible(self) -> bool:
        """An engine, or a wrapper around the optimizer, may write its state before any hook is called.

        So does a CUDA graph that holds the update. On a device, a hook must therefore have been called.
        """
        if self._is_possible is None:
            self._is_possible = not (self._state.engines or wrapper_optimizer(self._state))
            hook = ErrorBoundary("wait for a copy of the state").around(self._before_update)
            for optimizer in self._state.optimizers.values() if self._is_possible else ():
                self._hooks.enter_context(optimizer.register_step_pre_hook(hook))
        return self._is_possible and (self._has_seen_update or device.current() is None)

    def _before_update(self) -> None:
        if device.current() and device.is_capturing():
            self.rule_out()
        self._has_seen_update = True
        self.wait()

    def rule_out(self) -> None:
        """Note that a copy was torn all the same. May be called from any thread."""
        self._is_possible = False

    def wait(self) -> None:
        """Let no later write to the live state overtake a copy."""
        for wait in self.waits:
            wait()

    def close(self) -> None:
        """Take the hooks off the optimizers."""
        self._hooks.close()
