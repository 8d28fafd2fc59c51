"""Digest a rank's own state at the end of each step, into a file that outlives the process.

A dead rank's state is rebuilt from a replica and its buddy state. To verify the result, its digest is
compared with the last one that the rank itself wrote, its mark. The file is `marks/SESSION` next to the
socket of the node's agent, which reads it once the process is gone. This costs one write to the page cache
per step, needs no running agent, and survives a kill of the process.
"""

import hashlib
import logging
import os
from collections.abc import Iterable
from pathlib import Path

import msgspec
import torch
from torch import Tensor
from torch._utils import _flatten_dense_tensors

from gridagent.train.common import device
from gridagent.train.state.packing import memory_of

_log = logging.getLogger("gridagent.train")
#: numpy scalars are the only values of registered objects that msgspec cannot encode.
_encode = msgspec.msgpack.Encoder(enc_hook=lambda value: [value.dtype.str, value.tobytes()]).encode
#: A step, a space and a SHA-256, padded with spaces.
MARK_BYTES = 96
#: Suffix of a mark: the process finished the work between two steps, such as logging and saving.
BEGUN = " begun"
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


def fingerprint(layout: bytes, rng: bytes, buffers: Iterable[Tensor], objects: Iterable[object]) -> str:
    """Return a digest of buffer contents, packed random states and registered objects' values, in order."""
    digest = hashlib.sha256(layout)
    digest.update(rng)
    for buffer in buffers:
        digest.update(memory_of(device.on_host(buffer).detach().contiguous()))
    held = list(objects)
    try:
        digest.update(_encode(held))
    except OverflowError:  # an int of more than 64 bits
        digest.update(repr(held).encode())
    return digest.hexdigest()


class MarkFile:
    """The file of this process's marks. After a write error it warns once and writes no more."""

    def __init__(self, socket: str, session: str) -> None:
        self._path = Path(socket).parent / "marks" / session
        self._descriptor = -1
        try:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            self._warn_and_close(error)

    def write(self, step: int, digest: str) -> None:
        """Record the digest at the start of `step`; it ends in `BEGUN` once that step has begun."""
        if self._descriptor < 0:
            return
        try:
            os.pwrite(self._descriptor, f"{step} {digest}\n".ljust(MARK_BYTES).encode(), 0)
        except OSError as error:
            self._warn_and_close(error)

    def remove(self) -> None:
        """Delete the file once the rank has ended or was handed over."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
            self._path.unlink(missing_ok=True)

    def _warn_and_close(self, error: OSError) -> None:
        _log.warning(
            "%s cannot be written (%s): if this rank dies, its replacement cannot be compared with it",
            self._path,
            error,
        )
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
