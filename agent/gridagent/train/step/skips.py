"""Skip the steps whose batches make a job diverge.

A skipped step runs as any other, so loaders, schedules and collectives stay in line. Only its update is
dropped, as a gradient scaler does after an overflow, and the modules' buffers are put back.
"""

import contextlib
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from gridagent.common.notice import print_notice
from gridagent.train.rank.inventory import local
from gridagent.train.rank.runtime import Runtime
from gridagent.train.state.optimizers import indexed


class Skips:
    """Drops the updates of the steps in `runtime.skips`, which all ranks get with a new generation.

    Args:
        runtime: The state that the session's parts share.
        on_skip: Called with a reason before a skipped step begins.
    """

    def __init__(self, runtime: Runtime, on_skip: Callable[[str], None]) -> None:
        self._runtime = runtime
        self._on_skip = on_skip
        self._step = -1  #: the step for which the hooks are in place
        self._hooks = contextlib.ExitStack()
        self._buffers: list[tuple[Tensor, Tensor]] = []  #: each with its value before the step
        self._gradients: list[tuple[Tensor, Tensor]] = []  #: each parameter, and what was taken from it

    @property
    def is_skipping(self) -> bool:
        """Whether the running step is skipped."""
        return self._step == self._runtime.step

    def prepare(self) -> None:
        """Install or remove the hooks for the next step. Safe to call again if that step is aborted."""
        runtime = self._runtime
        is_wanted = runtime.is_owner and runtime.step in runtime.skips
        if is_wanted and self.is_skipping:
            return
        if self._step >= 0:
            self.close()
        if is_wanted:
            self._hook_in()

    def step_ending(self) -> None:
        """Undo what the step's batches have done to the buffers, such as the statistics of a batch norm."""
        with torch.no_grad():
            for buffer, before in self._buffers:
                if not torch.equal(buffer, before):
                    buffer.copy_(before)

    def close(self) -> None:
        """Take the hooks off the optimizers."""
        self._hooks.close()
        self._step = -1
        self._buffers = []

    def _hook_in(self) -> None:
        runtime = self._runtime
        self._step = runtime.step
        self._on_skip(f"the job skips step {runtime.step}")
        if runtime.rank == 0:
            print_notice(f"{runtime.job} skips step {runtime.step}: its batch does not change the model")
        buffers = (buffer for module in runtime.state.modules.values() for buffer in module.buffers())
        self._buffers = [(local(buffer), local(buffer).clone()) for buffer in buffers]
        for optimizer in runtime.state.optimizers.values():
            first = self._hooks.enter_context(optimizer.register_step_pre_hook(self._before_update))
            # A hot standby must not get the gradients either.
            hooks: Any = optimizer._optimizer_step_pre_hooks
            hooks.move_to_end(first.id, last=False)
            self._hooks.enter_context(optimizer.register_step_post_hook(self._after_update))

    def _before_update(self, optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        closure = kwargs.get("closure") or next(iter(args[1:]), None)
        self._take_gradients(indexed(optimizer))
        if not callable(closure):
            return None

        def evaluate() -> Any:
            loss = closure()
            self._take_gradients(indexed(optimizer))
            return loss

        return args[:1], {**kwargs, "closure": evaluate}

    def _take_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Take the parameters' gradients away, so that the optimizer does not update them.

        An optimizer leaves a parameter without a gradient alone: no momentum, no decay, no count.
        """
        self.step_ending()
        for parameter in parameters:
            if parameter.grad is not None:
                self._gradients.append((parameter, parameter.grad))
                parameter.grad.detach().zero_()
                parameter.grad = None

    def _after_update(self, *_: Any) -> None:
        """Give the zeroed gradients back after the update.

        The script may read them afterwards, and DDP's buckets may be views of them.
        """
        for parameter, gradient in self._gradients:
            parameter.grad = gradient
        self._gradients = []
