"""The hooks through which attempts act on the script's models, optimizers and grad scalers."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch

from gridagent.train.collectives.failures import FailureHandler
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.ddp import add_backward_exits, add_forward_exits
from gridagent.train.step.probe import GradientProbe
from gridagent.wire.protection import RecoveryMode


class StepHooks:
    """The hooks that vote before an update, and those that leave an aborted step early."""

    def __init__(self, state: RankState, probe: GradientProbe) -> None:
        self._state = state
        self._probe = probe
        self._installed = contextlib.ExitStack()
        self._backward_exits = self._installed.enter_context(contextlib.ExitStack())

    def add_votes(self, before_optimizer: Callable[..., None], vote: Callable[[], None]) -> None:
        """Have each optimizer call `before_optimizer` before its update, and engines and scalers `vote`."""
        for optimizer in self._state.optimizers.values():
            self._installed.enter_context(optimizer.register_step_pre_hook(before_optimizer))
        for engine in self._state.engines:
            engine.before_update = vote
        for tree in self._state.trees.values():
            if isinstance(tree, torch.amp.GradScaler):
                # On an infinite gradient the scaler skips the optimizer's step, and with it the vote.
                vars(tree)["update"] = _after_vote(vote, tree.update)
                self._installed.callback(vars(tree).pop, "update", None)

    def add_forward_exits(self, failures: FailureHandler) -> None:
        """Install the hooks that leave an aborted forward pass early."""
        for hook in add_forward_exits(self._state, failures):
            self._installed.enter_context(hook)

    def set_backward_exits(self, failures: FailureHandler, mode: RecoveryMode) -> None:
        """Install the hooks that leave an aborted backward pass early, unless the job goes back anyway.

        Leaving early saves only a part of one step, which is too little for a job that returns to a snapshot.
        """
        self._backward_exits.close()
        if mode is not RecoveryMode.SNAPSHOT:
            for hook in add_backward_exits(self._state, failures, self._probe.take):
                self._backward_exits.enter_context(hook)

    def remove(self) -> None:
        """Remove the hooks from the models, optimizers and scalers."""
        self._installed.close()


def _after_vote(vote: Callable[[], None], function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        vote()
        return function(*args, **kwargs)

    return call
