"""Notice a changing copy of the weights, such as an EMA, that a framework's checkpoint would lack.

A run that gridctl resumed would begin that copy anew, and end with another one than an undisturbed run.
A copy that does not change, such as a teacher's, is made again by the script's start-up.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

#: Their objects hold only what the framework saves, or can make again.
_LIBRARIES = (
    *("accelerate", "datasets", "deepspeed", "lightning", "lightning_fabric", "pytorch_lightning"),
    *("transformers", "gridagent", "gridagent_levels", "logging"),
)
_OBJECTS_MAX = 50_000
#: A longer list or dict is data.
_ITEMS_MAX = 5000
_SAMPLES = 1000
_PLAIN_TENSORS = (torch.Tensor, torch.nn.Parameter)


class WeightCopies:
    """Takes its first look at once.

    Args:
        model: Its parameters and buffers are saved.
        owners: The callbacks and other objects whose attributes are not.
    """

    def __init__(self, model: torch.nn.Module, owners: Sequence[object]) -> None:
        self._model = model
        self._owners = [owner for owner in owners if not _is_of_library(owner)]
        #: (owner, shape) -> how many such tensors it has, and the sum of a sample of their values
        self._marks: dict[tuple[int, torch.Size], tuple[int, float]] = {}
        self.changing_owner()

    def changing_owner(self) -> str:
        """Return the class that holds a copy which has changed since the last look; "" if none does."""
        shapes = {one.shape for one in self._model.parameters() if one.requires_grad and one.numel()}
        before, self._marks = self._marks, {}
        for index, owner in enumerate(self._owners):
            changed = 0
            for shape, tensors in self._copies_in(owner, shapes).items():
                count, total = self._marks[index, shape] = len(tensors), _sum_of_samples(tensors)
                count_before, total_before = before.get((index, shape), (0, 0.0))
                changed += count == count_before and total != total_before
            # A logged output may have the shape of one parameter by chance.
            if 2 * changed > len(shapes):
                return type(owner).__name__
        return ""

    def _copies_in(self, owner: object, shapes: set[torch.Size]) -> dict[torch.Size, list[torch.Tensor]]:
        saved = itertools.chain(self._model.parameters(), self._model.buffers())
        addresses = {one.data_ptr() for one in saved if _is_plain(one)}
        found = collections.defaultdict(list)
        for one in _reachable(owner, [*self._model.modules(), *self._owners]):
            if _is_plain(one) and one.shape in shapes and one.data_ptr() not in addresses:
                found[one.shape].append(one)
        return found


def _is_plain(value: Any) -> bool:
    """Reading a sharded tensor could start a collective."""
    is_dense = type(value) in _PLAIN_TENSORS and value.layout is torch.strided
    return bool(is_dense and value.is_floating_point() and not value.is_meta)


def _sum_of_samples(tensors: list[torch.Tensor]) -> float:
    samples = (one.detach().reshape(-1)[:: 1 + one.numel() // _SAMPLES] for one in tensors)
    return sum(float(sample.cpu().double().nan_to_num(0.0, 0.0, 0.0).sum()) for sample in samples)


def _is_of_library(value: object) -> bool:
    return str(type(value).__module__).partition(".")[0] in _LIBRARIES


def _reachable(owner: object, left_out: Iterable[object]) -> Iterator[Any]:
    seen = set(map(id, left_out))
    queue = collections.deque([*_parts_of(owner), *_used_by_methods(type(owner))])
    while queue and len(seen) < _OBJECTS_MAX:
        if id(value := queue.popleft()) not in seen:
            seen.add(id(value))
            yield value
            queue.extend(_parts_of(value))


def _parts_of(value: Any) -> list[Any]:
    """It runs none of the script's code, which a property or a lazy container would."""
    kind = type(value)
    if issubclass(kind, dict):
        return list(dict.values(value)) if dict.__len__(value) <= _ITEMS_MAX else []
    if kind in (list, tuple):
        return list(value) if len(value) <= _ITEMS_MAX else []
    is_opaque = issubclass(kind, (type, types.ModuleType, torch.Tensor, torch.optim.Optimizer))
    if is_opaque or (_is_of_library(value) and not issubclass(kind, torch.nn.Module)):
        return []
    with contextlib.suppress(AttributeError, TypeError):
        return list(object.__getattribute__(value, "__dict__").values())
    return []


def _used_by_methods(kind: type) -> Iterator[Any]:
    """Yield the global and enclosing variables that a class's own methods name."""
    for method in (one for one in vars(kind).values() if type(one) is types.FunctionType):
        codes = [one for one in (method.__code__, *method.__code__.co_consts) if type(one) is types.CodeType]
        yield from (method.__globals__.get(name) for code in codes for name in code.co_names)
        for cell in method.__closure__ or ():
            with contextlib.suppress(ValueError):  # it is empty
                yield cell.cell_contents
