"""Checksums for fingerprints. They share no code with gridagent's capture, whose work they check."""

from __future__ import annotations

import contextlib
import ctypes
import os
import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch

#: A large tensor is summed in this many lanes of 64 bits, at the speed of its memory. It is a prime, so that
#: rows of any usual width spread over all lanes.
_LANES = 251
_ROW_BYTES = 8 * _LANES
_SUMMED_BYTES_MIN = 16 * _ROW_BYTES
#: A sample consists of so many evenly spread blocks.
_BLOCKS, _BLOCK_ELEMENTS, _BLOCK_BYTES = 16, 64, 4096


def of_text(text: str) -> str:
    """Return the checksum of a text."""
    return f"{zlib.crc32(text.encode(errors='backslashreplace')):08x}"


def of_tensors(tensors: Mapping[str, torch.Tensor]) -> dict[str, str]:
    """Return the checksum of this rank's part of each tensor. It waits once for each device."""
    sums = {}
    on_devices: dict[torch.device, list[tuple[str, torch.Tensor]]] = {}
    for name, tensor in tensors.items():
        sums[name] = 0
        for part in _plain_parts(tensor):
            sums[name] = zlib.crc32(f"{part.dtype} {part.numel()}".encode(), sums[name])
            for piece in _condensed(part):
                if piece.is_cpu:
                    sums[name] = zlib.crc32(_bytes_of(piece), sums[name])
                else:
                    on_devices.setdefault(piece.device, []).append((name, piece))
    for pieces in on_devices.values():
        joined = memoryview(_bytes_of(torch.cat([_as_bytes(piece) for _, piece in pieces]).cpu()))
        for name, piece in pieces:
            size_bytes = piece.numel() * piece.element_size()
            sums[name] = zlib.crc32(joined[:size_bytes], sums[name])
            joined = joined[size_bytes:]
    return {name: f"{value:08x}" for name, value in sums.items()}


def is_readable(tensor: Any) -> bool:
    """Return whether a plain tensor's values are in memory. FSDP frees them, and keeps the shape."""
    if tensor.layout is not torch.strided or tensor.is_meta or tensor.is_nested or not tensor.numel():
        return False
    with contextlib.suppress(RuntimeError):
        return bool(tensor.untyped_storage().size() and tensor.data_ptr())
    return False


def sample_of(array: Any) -> Any:
    """Return a small tensor or NumPy array as it is, and some blocks of a large one."""
    is_tensor = isinstance(array, torch.Tensor)
    count = array.numel() if is_tensor else array.size
    if count <= _BLOCKS * _BLOCK_ELEMENTS:
        return array
    stride = (count - _BLOCK_ELEMENTS) // (_BLOCKS - 1)
    if not is_tensor:
        return array.flat[[block * stride + at for block in range(_BLOCKS) for at in range(_BLOCK_ELEMENTS)]]
    if not array.is_contiguous():  # flattening it would copy all of it
        return array[(-1,) * (array.dim() - 1)][:_BLOCK_ELEMENTS]
    return array.detach().view(-1).unfold(0, _BLOCK_ELEMENTS, stride)


def of_file(path: str) -> str:
    """Return the checksum of a file's size and of some of its blocks. Raises `OSError`."""
    with open(path, "rb", buffering=0) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        total = zlib.crc32(str(size_bytes).encode())
        for start in range(0, size_bytes, max(_BLOCK_BYTES, size_bytes // _BLOCKS)):
            total = zlib.crc32(os.pread(file.fileno(), _BLOCK_BYTES, start), total)
    return f"{total:08x}"


def _plain_parts(tensor: Any) -> Iterator[torch.Tensor]:
    """Yield the tensors in which a sharded or quantised one keeps its values."""
    if (shard := getattr(tensor, "ds_tensor", None)) is not None:  # DeepSpeed's ZeRO 3
        yield from _plain_parts(shard)
    elif hasattr(tensor, "__tensor_flatten__"):
        for name in tensor.__tensor_flatten__()[0]:
            if isinstance(part := getattr(tensor, name), torch.Tensor):
                yield from _plain_parts(part)
    elif is_readable(tensor):
        yield tensor


def _condensed(tensor: torch.Tensor) -> tuple[torch.Tensor, ...]:
    size_bytes = tensor.numel() * tensor.element_size()
    if size_bytes < _SUMMED_BYTES_MIN:
        return (tensor if tensor.is_contiguous() else tensor.detach().contiguous(),)
    flat = _as_bytes(tensor)
    if flat.storage_offset() % 8:
        flat = flat.clone()
    rows_bytes = size_bytes - size_bytes % _ROW_BYTES
    return flat[:rows_bytes].view(torch.int64).view(-1, _LANES).sum(0), flat[rows_bytes:]


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    plain = tensor.detach().as_subclass(torch.Tensor)
    return plain.contiguous().view(-1).view(torch.uint8)


def _bytes_of(tensor: torch.Tensor) -> bytes:
    return ctypes.string_at(tensor.data_ptr(), tensor.numel() * tensor.element_size())
