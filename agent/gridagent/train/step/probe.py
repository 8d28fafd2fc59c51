"""Compare an aborted step with its repeat, by the first gradient that each backward pass computes.

That gradient follows from the batch, the forward pass and the loss, and no other rank has added to it yet.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.common import device
from gridagent.wire.protection import AbortedStep

#: A sample has about this many of a gradient's values, spread over the tensor.
_VALUES = 64


class GradientProbe:
    """Samples the gradients of each step, and compares those of an aborted step with its repeat.

    `take` runs in a backward pass, and all other methods in the training thread.

    Args:
        registry: The job's process groups.
        on_compared: Called when `compared` has a new result.
    """

    def __init__(self, registry: GroupRegistry, on_compared: Callable[[], None]) -> None:
        self.compared: AbortedStep | None = None  #: the last aborted step that has been repeated
        self._registry = registry
        self._on_compared = on_compared
        self._samples: list[Tensor] = []  #: one for each batch
        self._aborted: list[float] = []
        self._is_wanted = False
        self._calls_before = 0
        self._may_be_garbage = self._is_doubtful = False

    def begin_batch(self) -> None:
        """Sample the next gradient."""
        if not self._samples:
            self._calls_before = self._registry.calls
            self._may_be_garbage = False
        self._is_wanted = True

    def take(self, parameter: Tensor) -> None:
        """Sample a parameter's gradient, if it is the batch's first and nothing has failed."""
        failures = self._registry.failures
        gradient = parameter.grad
        if not self._is_wanted or gradient is None or (failures and failures.failure):
            return
        self._is_wanted = False
        if type(gradient) is torch.Tensor and not gradient.is_sparse and gradient.is_contiguous():
            flat = gradient.detach().view(-1)
            self._samples.append(flat[:: max(1, len(flat) // _VALUES)].clone())
            # On a device, a collective that is aborted later may have put garbage into the gradient.
            self._may_be_garbage |= bool(device.current()) and self._registry.calls != self._calls_before

    def step_aborted(self) -> None:
        """Keep the samples for the repeat, unless an earlier try has more."""
        if len(self._samples) > len(self._aborted):
            self._aborted = self._sizes()
            self._is_doubtful = self._may_be_garbage
        self._samples = []

    def step_ended(self, generation: int, step: int) -> None:
        """Compare the step with its aborted try, if it had one."""
        first = self._aborted
        again = self._sizes()[: len(self._aborted)] if self._aborted else []
        self.forget()
        if first and len(first) == len(again) and (first == again or not self._is_doubtful):
            self.compared = AbortedStep(generation, step, first, again)
            self._on_compared()

    def forget(self) -> None:
        """Drop all samples, as when the job goes back to a snapshot."""
        self._samples = []
        self._aborted = []
        self._is_wanted = False

    def _sizes(self) -> list[float]:
        """Return each sample's sum of absolute values.

        Infinities are left out: a scaled gradient may overflow, and JSON has no infinity.
        """
        return [float(sample.cpu().abs().double().nan_to_num(0, 0).sum()) for sample in self._samples]
