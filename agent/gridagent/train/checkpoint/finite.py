"""Keep a state with NaN or infinity out of the checkpoints, so that the last finite one stays the newest."""

import math
from collections.abc import Iterator

import torch
from torch import Tensor

from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.train.rank.inventory import RankState, StateEntry, tensor_entries
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed
from gridagent.wire import Item

_REDUCIBLE = (torch.float64, torch.float32, torch.float16, torch.bfloat16)
_BLOCK_ELEMENTS = 1 << 22


class DivergedError(CheckpointError):
    """A parameter, or its optimizer state, is not finite."""

    def __init__(self, name: str) -> None:
        super().__init__(f"{name} contains NaN or infinity, so the last finite checkpoint is kept")
        self.name = name


class FiniteCheck:
    """Knows the tensors that have begun with infinities, as a mask does, or with NaN, as unused ones may."""

    def __init__(self) -> None:
        self._with_infinity: set[str] = set()
        self._with_nan: set[str] = set()

    def allow(self, state: RankState, *, nan_too: bool) -> None:
        """Accept from now on what the state's tensors hold at present."""
        for entry in _trained_entries(state):
            if not isinstance(entry.data, Tensor) or entry.data.is_meta:
                continue
            has_nan, has_infinity = _flaws(entry.data)
            if has_nan and nan_too:
                self._with_nan.add(entry.name)
            elif has_infinity:
                self._with_infinity.add(entry.name)

    def check(self, item: Item, tensor: Tensor) -> None:
        """Raise `DivergedError` if an item's copy has NaN or infinity that it did not begin with."""
        if _is_checked(item) and item.name not in self._with_nan:
            has_nan, has_infinity = _flaws(tensor)
            if has_nan or (has_infinity and item.name not in self._with_infinity):
                raise DivergedError(item.name)


def _trained_entries(state: RankState) -> Iterator[StateEntry]:
    """Unlike the inventory, this runs none of the script's code."""
    for name, module in state.modules.items():
        for key, parameter in unwrap(module).named_parameters():
            yield from tensor_entries(f"{name}/{key}", "parameters", parameter)
    for name, tensor in state.engine_tensors().items():
        yield from tensor_entries(name, "optimizer", tensor)
    for name, optimizer in state.optimizers.items():
        for index, member in enumerate(indexed(optimizer)):
            for key, value in optimizer.state.get(member, {}).items():
                if isinstance(value, Tensor):
                    yield from tensor_entries(f"{name}/{index}/{key}", "optimizer", value)


def _is_checked(part: Item) -> bool:
    """An optimizer's settings may well be infinite, such as a limit."""
    is_setting = "#" in part.name or "/group" in part.name
    return part.category == "parameters" or (part.category == "optimizer" and not is_setting)


def _flaws(tensor: Tensor) -> tuple[bool, bool]:
    """Return whether it has NaN, and whether it has infinity but no NaN."""
    extremes = [float(value) for block in _blocks(tensor) for value in torch.aminmax(block)]
    if any(map(math.isnan, extremes)):
        return True, False
    return False, any(map(math.isinf, extremes))


def _blocks(tensor: Tensor) -> Iterator[Tensor]:
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    if not (tensor.is_floating_point() and tensor.numel()):
        return
    if tensor.dtype in _REDUCIBLE:
        yield tensor
    elif "float8" in str(tensor.dtype):  # smaller formats have neither
        yield from (block.float() for block in tensor.reshape(-1).split(_BLOCK_ELEMENTS))
