"""Notice a write to the tensors that slots do not copy, because they have not changed so far.

A write through `.data` or NumPy leaves a tensor's version as it is. Reading all tensors for each slot would
cost too much. Such a write, as by an EMA or a target network, nearly always changes a tensor as a whole.
So each slot reads the small tensors and peeks at the others, and all values are read only now and then.
"""

import ctypes
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from gridagent.train.common import device
from gridagent.train.rank.inventory import RankState
from gridagent.train.state.fingerprint import checksum
from gridagent.train.state.modules import unwrap
from gridagent.train.state.optimizers import indexed
from gridagent.train.state.packing import memory_of
from gridagent.train.variables import arrays

#: On the host, the smallest tensors are read whole, up to this size together.
_WHOLE_BYTES_MAX = 256 << 10
_PEEK_BYTES = 64
#: Each look at a device's tensor takes a kernel, so only so many are peeked at.
_ON_DEVICE_MAX = 8


class Peek:
    """Remembers some values of these tensors or NumPy arrays."""

    def __init__(self, values: Sequence[Any]) -> None:
        found = [(value, data) for value in values if (data := arrays.memory(value)) is not None]
        found = [(value, data) for value, data in found if data.is_contiguous() and data.nbytes]
        on_host = sorted((pair for pair in found if pair[1].is_cpu), key=lambda pair: pair[1].nbytes)
        on_device = [value for value, data in found if not data.is_cpu]
        self._on_device = on_device[:: -(-len(on_device) // _ON_DEVICE_MAX) or 1]
        self._on_host = [value for value, _ in on_host]
        self._has_pinned = device.has_pinned(data for _, data in on_host)
        self._addresses = self._read_addresses()
        self._views = list(_views_of([data for _, data in on_host]))
        self._first = self._read()

    def has_changed(self) -> bool:
        if not (self._on_host or self._on_device):
            return False
        if self._has_pinned:
            device.synchronize_all()
        # The views do not keep their memory, which the script may have replaced or freed.
        return self._read_addresses() != self._addresses or self._read() != self._first

    def _read_addresses(self) -> list[Any]:
        return [_address_of(value) for value in self._on_host]

    def _read(self) -> list[bytes]:
        by_device: dict[torch.device, list[Tensor]] = {}
        for data in map(arrays.memory, self._on_device):
            if data is not None and data.is_contiguous() and (count := data.numel()):
                middle = data.as_strided((count,), (1,))[count // 2 :].view(torch.uint8)[:_PEEK_BYTES]
                by_device.setdefault(data.device, []).append(middle)
        peeked = (bytes(memory_of(torch.cat(pieces).cpu())) for pieces in by_device.values())
        return [b"".join(self._views), *peeked]


def _address_of(value: Any) -> tuple[int, int]:
    if isinstance(value, Tensor):
        data = value if type(value) in (Tensor, torch.nn.Parameter) else arrays.memory(value)
        return (0, 0) if data is None else (data.data_ptr(), data.nbytes)
    return value.__array_interface__["data"][0], value.nbytes


def _views_of(tensors: list[Tensor]) -> Iterator[memoryview]:
    """Yield a view of what is read of each. It has only an address, and does not keep the tensor."""
    left_bytes = _WHOLE_BYTES_MAX
    for data in tensors:
        left_bytes -= data.nbytes
        start_bytes, size_bytes = (0, data.nbytes)
        if left_bytes < 0:
            start_bytes = data.nbytes // 2
            size_bytes = min(_PEEK_BYTES, data.nbytes - start_bytes)
        yield memoryview((ctypes.c_char * size_bytes).from_address(data.data_ptr() + start_bytes))


def untrained_parameters(state: RankState) -> Iterator[tuple[str, Tensor]]:
    """Yield the parameters that nothing is known to write to. An engine may write to any."""
    trained = {id(parameter) for optimizer in state.optimizers.values() for parameter in indexed(optimizer)}
    for name, module in state.modules.items() if not state.engines else ():
        for key, parameter in unwrap(module).named_parameters():
            is_idle = not parameter.requires_grad and id(parameter) not in trained
            if is_idle and arrays.memory(parameter) is not None:
                yield f"{name}/{key}", parameter


class FrozenWeights:
    """The parameters that no optimizer trains, by the names of their entries."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._parameters = dict(parameters)
        self._versions = self._read_versions()
        self._checksums = self._read_checksums()
        self._peek = Peek(list(parameters.values()))

    @property
    def names(self) -> set[str]:
        return set(self._parameters)

    def is_of(self, parameters: Mapping[str, Tensor]) -> bool:
        """Return whether it watches exactly these."""
        own = self._parameters
        return own.keys() == parameters.keys() and all(own[name] is parameters[name] for name in own)

    def may_have_changed(self) -> bool:
        """Take a quick look."""
        return bool(self._parameters) and (
            self._read_versions() != self._versions or self._peek.has_changed()
        )

    def changed(self) -> set[str]:
        """Read all values, and return the names of those that are not as at first."""
        self._versions = self._read_versions()  # loading a state writes the same values again
        return {name for name, now in self._read_checksums().items() if now != self._checksums[name]}

    def _read_versions(self) -> list[int]:
        return list(map(arrays.version_of, self._parameters.values()))

    def _read_checksums(self) -> dict[str, str]:
        found = {name: arrays.memory(parameter) for name, parameter in self._parameters.items()}
        return {name: "freed" if data is None else checksum(data) for name, data in found.items()}
