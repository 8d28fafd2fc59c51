"""A module and an optimizer of a script's own, for zoo.py."""

from typing import Any

import data
import torch
from torch import Tensor, nn


class Branches(nn.Module):
    """Uses one of two branches, by its input; the other's parameters get no gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Linear(data.FEATURES, 24)
        self.branches = nn.ModuleList(nn.Linear(24, 8) for _ in range(2))

    def forward(self, batch: Tensor) -> Tensor:
        output: Tensor = self.branches[int(batch[0, 0] > 0)](self.stem(batch).tanh())
        return output


class Counting(torch.optim.SGD):
    """An optimizer with a counter of its own, which decides the learning rate."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model.parameters(), lr=1e-2, momentum=0.9)
        self._pace = 1.0

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        self._pace *= 0.98
        for group in self.param_groups:
            group["lr"] = 1e-2 * self._pace
        super().step(closure)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "pace": self._pace}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._pace = state_dict["pace"]
        super().load_state_dict({key: value for key, value in state_dict.items() if key != "pace"})
