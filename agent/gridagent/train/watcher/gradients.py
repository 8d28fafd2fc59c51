"""Find gradients that a script keeps from one step to the next. No save has them."""

import time
from collections.abc import Callable, Iterable

from torch import nn
from torch.optim import Optimizer

from gridagent.train.state.gradients import GradientWatch
from gridagent.train.state.optimizers import indexed

_APART_S = 60.0


class KeptGradients:
    """Watches a few steps now and then, since a script may begin to accumulate in a later phase.

    Args:
        optimizers: Returns all that the script has, by name.
    """

    def __init__(self, optimizers: Callable[[], dict[str, Optimizer]]) -> None:
        self._optimizers = optimizers
        self._watch: GradientWatch | None = None
        self._parameters: dict[str, nn.Module] = {}
        self._due_s = 0.0

    def watch_soon(self) -> None:
        """Begin the next watch at the next boundary."""
        self._due_s = 0.0

    def step_ended(self) -> str:
        """Return the name of an optimizer whose gradients outlive a step; "" if none is known."""
        if self._watch is None:
            if time.monotonic() < self._due_s:
                return ""
            self._due_s = time.monotonic() + _APART_S
            self._watch = GradientWatch()
            self._parameters = {name: _as_module(indexed(one)) for name, one in self._optimizers().items()}
        watch = self._watch
        watch.step_ended(self._parameters.values())
        if watch.steps_left:
            return ""
        parameters, self._parameters, self._watch = self._parameters, {}, None
        for name, module in parameters.items():
            if any(map(watch.was_added_to, module.parameters())):
                return name
        return ""


def _as_module(tensors: Iterable[object]) -> nn.Module:
    return nn.ParameterList([tensor for tensor in tensors if isinstance(tensor, nn.Parameter)])
