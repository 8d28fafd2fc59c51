"""Notice a write to tensors without reading all their values.

A write through `.data` or NumPy leaves a tensor's version as it is. Reading all tensors in each step would
cost too much. Such a write, as by an EMA or a target network, nearly always changes a tensor as a whole.
So a `Peek` reads the small tensors, and a few values of the others.
"""

import ctypes
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gridagent.train.common import device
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
