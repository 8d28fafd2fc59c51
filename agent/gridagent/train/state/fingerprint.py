"""Checksums of tensors, computed on their own device and at the speed of its memory."""

import hashlib
from collections.abc import Iterable

import torch
from torch import Tensor
from torch._utils import _flatten_dense_tensors

from gridagent.train.state.packing import memory_of

#: A prime, so that rows of any usual width spread over all lanes. Stored checkpoints use this count.
_LANES = 509
#: For when a job is waiting: with many lanes, hashing a small model's sums takes as long as reading it.
_FEW_LANES = 67
_SMALL_BYTES = 4 * 8 * _LANES


def checksum(tensor: Tensor, *, whole: bool = False) -> str:
    """Return a tensor's checksum: 64-bit words summed in lanes, on its own device and at memory speed.

    Changes that cancel out in every lane are missed. `whole`: SHA-256 of every byte, as for small tensors.
    """
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    for part in (tensor,) if whole else condensed(tensor, _LANES):
        digest.update(memory_of(part.cpu().contiguous()))
    return digest.hexdigest()


def condensed(tensor: Tensor, lanes: int) -> tuple[Tensor, ...]:
    """Return the lane sums and the bytes after the last full row; a small tensor unchanged."""
    size_bytes = tensor.nbytes
    if size_bytes < _SMALL_BYTES:
        return (tensor,)
    flat = tensor.contiguous().view(-1).view(torch.uint8)
    flat = flat.clone() if flat.storage_offset() % 8 else flat
    rest_bytes = size_bytes % (8 * lanes)
    rows, rest = flat.split_with_sizes((size_bytes - rest_bytes, rest_bytes))
    return rows.view(torch.int64).view(-1, lanes).sum(0), rest


def checksum_of_all(tensors: Iterable[Tensor]) -> str:
    """Return one checksum of many tensors, like `checksum`.

    Most of a model's tensors are so small that call overhead dominates, and each read from a GPU waits.
    """
    alike: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
    for tensor in tensors:
        for part in condensed(tensor, _FEW_LANES):
            alike.setdefault((part.device, part.dtype), []).append(part)
    digest = hashlib.sha256()
    for parts in alike.values():
        digest.update(memory_of(_flatten_dense_tensors(parts).cpu()))
    return digest.hexdigest()
