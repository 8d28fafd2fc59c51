"""Carry a Lightning epoch's running averages over a resume in its middle.

Lightning's checkpoint lacks them. An average of only the last few batches could pass for the best so far, or
stop the training early.
"""

from __future__ import annotations

import json
import os
from typing import Any

import torch

#: A metric that keeps more, such as every prediction, would make each save slow. It begins anew.
_VALUES_MAX = 1_000_000


def save(trainer: Any, folder: str) -> None:
    """Write this rank's sums of `self.log(on_epoch=True)`, and the states of its torchmetrics."""
    sums = {
        key: (result.value, getattr(result, "cumulated_batch_size", None))
        for key, result in _results(trainer).items()
        if result.is_tensor and result.meta.on_epoch and not result.has_reset
    }
    states = {name: metric.metric_state for name, metric in _metrics(trainer).items() if metric.update_called}
    states = {name: state for name, state in states.items() if _size_of(state) <= _VALUES_MAX}
    if sums or states:
        with open(_file(folder), "w", encoding="utf-8") as file:
            json.dump({"sums": sums, "states": states}, file, default=_from_tensor)


class Averages:
    """Those of a save, until the resumed run has taken them over."""

    def __init__(self, trainer: Any, folder: str) -> None:
        self._trainer = trainer
        self._folder = folder
        self._sums: dict[str, tuple[torch.Tensor, torch.Tensor | None]] = {}

    def load(self) -> None:
        """Call before the first batch."""
        if not os.path.exists(path := _file(self._folder)):
            return
        with open(path, encoding="utf-8") as file:
            saved = json.load(file, object_hook=self._to_tensor)
        self._sums = saved["sums"]
        for name, metric in _metrics(self._trainer).items():
            for attribute, value in saved["states"].get(name, {}).items():
                setattr(metric, attribute, value)

    def add_to_logged(self) -> None:
        """Call after each batch: Lightning makes a sum only when the script first logs its name."""
        results = _results(self._trainer) if self._sums else {}
        for key in self._sums.keys() & results.keys():
            value, count = self._sums.pop(key)
            result = results[key]
            if result.meta.is_max_reduction or result.meta.is_min_reduction:
                result.value = result.meta.reduce_fx(result.value, value)
            else:
                result.value = result.value + value
            if count is not None:
                result.cumulated_batch_size = result.cumulated_batch_size + count

    def end_epoch(self) -> None:
        self.add_to_logged()
        self._sums = {}

    def _to_tensor(self, fields: dict[str, Any]) -> Any:
        if fields.keys() != {"dtype", "shape", "values"}:
            return fields
        device = self._trainer.strategy.root_device
        values = torch.tensor(fields["values"], dtype=getattr(torch, fields["dtype"]), device=device)
        return values.reshape(fields["shape"])


def _size_of(state: dict[str, Any]) -> float:
    """Return how many values a metric holds; infinity if some are no tensors."""
    parts = [part for value in state.values() for part in (value if isinstance(value, list) else [value])]
    return sum(part.numel() if torch.is_tensor(part) else float("inf") for part in parts)


def _from_tensor(tensor: torch.Tensor) -> dict[str, Any]:
    return {"dtype": str(tensor.dtype).rpartition(".")[2], "shape": tensor.shape, "values": tensor.tolist()}


def _file(folder: str) -> str:
    return os.path.join(folder, f"averages-{os.environ.get('RANK', '0')}.json")


def _results(trainer: Any) -> dict[str, Any]:
    return dict(getattr(trainer.fit_loop.epoch_loop, "_results", {}))


def _metrics(trainer: Any) -> dict[str, Any]:
    modules = trainer.lightning_module.named_modules()
    return {name: module for name, module in modules if hasattr(type(module), "metric_state")}
