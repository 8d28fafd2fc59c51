"""Find out whether gradients that are left after a step are cleared before the next step uses them.

Gradients do not move with a rank. That is harmless if `zero_grad` is called at the top of the loop.
"""

import weakref
from collections.abc import Container, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gridagent.train.state.tensors import shard_of

#: Steps to watch. A script clears its gradients the same way in every step.
_STEPS = 3


class GradientWatch:
    """Watches a process's first steps, and costs nothing afterwards."""

    def __init__(self) -> None:
        self.steps_left = _STEPS
        self._left: list[tuple[Tensor, weakref.ref[Tensor]]] = []
        self._hooks: list[Any] = []
        self._seen: set[int] = set()
        self._cleared = False
        self._accumulated: set[int] = set()

    def step_ended(self, modules: Iterable[nn.Module]) -> None:
        """Evaluate the step that has ended, and watch the next."""
        for hook in self._hooks:
            hook.remove()
        # FSDP2 computes gradients on other tensors, so no hook runs; a cleared one is a new object there.
        self._cleared |= any(parameter.grad is not gradient() for parameter, gradient in self._left)
        self._left, self._hooks, self._seen = [], [], set()
        self.steps_left -= 1
        for parameter in (p for module in modules for p in module.parameters() if self.steps_left):
            if parameter.requires_grad and _has_gradient(parameter):
                assert parameter.grad is not None
                self._left.append((parameter, weakref.ref(parameter.grad)))
                self._hooks.append(parameter.register_hook(partial(self._before_accumulation, parameter)))

    def carried(self, module: nn.Module, besides: Container[str] = ()) -> str:
        """Return a parameter whose gradient the next step would add to; "" if there is none."""
        for name, parameter in module.named_parameters():
            if name in besides:
                continue
            if (id(parameter) in self._accumulated or not self._cleared) and _has_gradient(parameter):
                return name
        return ""

    def was_added_to(self, parameter: Tensor) -> bool:
        """Return whether a step has added to the gradient that the step before had left. Reads no tensor."""
        return id(parameter) in self._accumulated

    def _before_accumulation(self, parameter: Tensor, _gradient: Tensor) -> None:
        if id(parameter) not in self._seen:
            self._seen.add(id(parameter))
            if _has_gradient(parameter):
                self._accumulated.add(id(parameter))
            else:
                self._cleared = True


def _has_gradient(parameter: Tensor) -> bool:
    if parameter.grad is None:
        return False
    gradient = shard_of(parameter.grad)
    try:
        return bool((gradient if gradient.layout == torch.strided else gradient.to_dense()).any())
    except Exception:  # a subclass need not implement `any`
        return True
