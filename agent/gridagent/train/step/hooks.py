"""The hooks through which attempts act on the script's models, optimizers and grad scalers."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch

from gridagent.train.collectives.failures import FailureHandler
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.ddp import add_forward_exits


class StepHooks:
    """The hooks that confirm the gradients before an update, and those that leave an aborted step early."""

    def __init__(self, state: RankState) -> None:
        self._state = state
        self._installed = contextlib.ExitStack()

    def add_checks(self, before_optimizer: Callable[..., None], confirm: Callable[[], None]) -> None:
        """Have each optimizer call `before_optimizer` before an update, and engines and scalers `confirm`."""
        for optimizer in self._state.optimizers.values():
            self._installed.enter_context(optimizer.register_step_pre_hook(before_optimizer))
        for engine in self._state.engines:
            engine.before_update = confirm
        for tree in self._state.trees.values():
            if isinstance(tree, torch.amp.GradScaler):
                # On an infinite gradient the scaler skips the optimizer's step, and with it that hook.
                vars(tree)["update"] = _after(confirm, tree.update)
                self._installed.callback(vars(tree).pop, "update", None)

    def add_forward_exits(self, failures: FailureHandler) -> None:
        """Install the hooks that leave an aborted forward pass early."""
        for hook in add_forward_exits(self._state, failures):
            self._installed.enter_context(hook)

    def remove(self) -> None:
        """Remove the hooks from the models, optimizers and scalers."""
        self._installed.close()


def _after(first: Callable[[], None], function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        first()
        return function(*args, **kwargs)

    return call
