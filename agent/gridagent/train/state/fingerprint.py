"""One digest of all that is a rank's own at the end of a step, in a file that outlives the process.

Whoever speaks for a dead rank puts its state together from a replica and a memory, and must not be believed:
the digest of what came out is compared with what the rank itself wrote down last. The file lies beside the
socket of the node's agent (`marks/SESSION`), which reads it once the process is gone. One write into the page
cache a step: it needs no agent that listens, and a killed process has written it.
"""

import hashlib
import logging
import os
from collections.abc import Iterable
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from gridagent.train.state.packing import memory_of

_log = logging.getLogger("gridagent.train")
#: Of the values of registered objects only numpy's scalars are of a kind that msgspec does not know.
_encode = msgspec.msgpack.Encoder(enc_hook=lambda value: [value.dtype.str, value.tobytes()]).encode
#: A step, a blank and a SHA-256, with blanks to the end.
MARK_BYTES = 96
#: The process had done all that lies between two steps, such as logging and saving.
BEGUN = " begun"
#: A prime: rows of any usual width spread over all lanes. Checkpoints hold sums of so many.
_LANES = 509
#: Where a job waits for it: with many, hashing the sums of a small model takes as long as reading it.
_FEW_LANES = 67
_SMALL_BYTES = 4 * 8 * _LANES


def checksum(tensor: Tensor, *, whole: bool = False) -> str:
    """Of a tensor's content: summed as 64-bit words in lanes, where it lies and at the speed of its memory.

    Changes that cancel within every lane do not show. `whole`: SHA-256 of every byte, as of a small one.
    """
    digest = hashlib.sha256(f"{tensor.dtype} {tuple(tensor.shape)}".encode())
    for part in (tensor,) if whole else _condensed(tensor, _LANES):
        digest.update(memory_of(part.cpu().contiguous()))
    return digest.hexdigest()


def _condensed(tensor: Tensor, lanes: int) -> tuple[Tensor, ...]:
    """The sums of its lanes and the bytes that fill no row; a small one as it is."""
    if tensor.nbytes < _SMALL_BYTES:
        return (tensor,)
    flat = tensor.contiguous().view(-1).view(torch.uint8)
    flat = flat.clone() if flat.storage_offset() % 8 else flat
    rest_bytes = tensor.nbytes % (8 * lanes)
    rows, rest = flat.split_with_sizes((tensor.nbytes - rest_bytes, rest_bytes))
    return rows.view(torch.int64).view(-1, lanes).sum(0), rest


def checksum_of_all(tensors: Iterable[Tensor]) -> str:
    """As `checksum`, of many at once: most of a model's are so small that a call costs more than their bytes,
    and each look at a GPU's memory waits for it."""
    alike: dict[tuple[torch.device, torch.dtype], list[Tensor]] = {}
    for tensor in tensors:
        for part in _condensed(tensor, _FEW_LANES):
            alike.setdefault((part.device, part.dtype), []).append(part.flatten())
    digest = hashlib.sha256()
    for parts in alike.values():
        digest.update(memory_of(torch.cat(parts).cpu()))
    return digest.hexdigest()


def fingerprint(layout: bytes, rng: bytes, buffers: Iterable[Tensor], objects: Iterable[object]) -> str:
    """Over tensors (by content), packed random states, and what registered objects hold, in their order."""
    digest = hashlib.sha256(layout)
    digest.update(rng)
    for buffer in buffers:
        digest.update(memory_of(buffer.detach().cpu().contiguous()))
    held = list(objects)
    try:
        digest.update(_encode(held))
    except OverflowError:  # an int of more than 64 bits
        digest.update(repr(held).encode())
    return digest.hexdigest()


class MarkFile:
    """Where this process writes its marks. What cannot be written is told once, and then missing."""

    def __init__(self, socket: str, session: str) -> None:
        self._path = Path(socket).parent / "marks" / session
        self._descriptor = -1
        try:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            self._told(error)

    def write(self, step: int, digest: str) -> None:
        """The state at the start of `step`; `BEGUN` follows the digest once that step has begun."""
        if self._descriptor < 0:
            return
        try:
            os.pwrite(self._descriptor, f"{step} {digest}\n".ljust(MARK_BYTES).encode(), 0)
        except OSError as error:
            self._told(error)

    def remove(self) -> None:
        """The rank has ended, or is somebody else's by now."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1
            self._path.unlink(missing_ok=True)

    def _told(self, error: OSError) -> None:
        _log.warning(
            "%s cannot be written (%s): if this rank dies, what takes its place cannot be compared with it",
            self._path,
            error,
        )
        if self._descriptor >= 0:
            os.close(self._descriptor)
        self._descriptor = -1
