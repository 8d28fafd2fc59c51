"""The sizes of a job's collectives on the device, with which a new communicator is warmed.

NCCL picks an algorithm by a collective's kind and size, and connects each algorithm at its first use. After a
handover that would lie beyond the commit, where a broken path can no longer be rolled back.
`NCCL_RUNTIME_CONNECT=0` is no answer: it takes every algorithm's buffers, and must be the same in each
process that shares a communicator with a rank, such as an inference server.
"""

import functools
from collections import defaultdict
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train.common import device

_KINDS = ("allreduce", "allgather", "reducescatter", "broadcast")
#: Sizes are noted as powers of two. Larger ones count as this, 128 MiB, to bound the memory and the pause.
_LARGEST_POWER = 27
#: By the group's name: the indices into `_KINDS`, with the powers.
_seen: defaultdict[str, set[tuple[int, int]]] = defaultdict(set)


@functools.cache
def _kind_of(method: str) -> int | None:
    name = method.replace("_", "")
    return next((index for index, kind in enumerate(_KINDS) if name.startswith(kind)), None)


def note(group: str, method: str, args: tuple[Any, ...]) -> None:
    """Record a collective. Its size is that of its input or its output, whichever is larger."""
    if (kind := _kind_of(method)) is not None and (size_bytes := max(map(_bytes_in, args[:2]))):
        _seen[group].add((kind, min(size_bytes.bit_length() - 1, _LARGEST_POWER)))


def _bytes_in(value: Any) -> int:
    if isinstance(value, Tensor):
        return value.numel() * value.element_size()
    return sum(map(_bytes_in, value)) if isinstance(value, list | tuple) else 0


def warm(inner: Any, group: str) -> None:
    """Run each kind and size that any member has noted for the group. All members must call this."""
    wanted = torch.zeros(len(_KINDS), _LARGEST_POWER + 1, dtype=torch.int32, device="cpu")
    for kind, power in _seen[group].copy():
        wanted[kind, power] = 1
    wanted = wanted.to(device.current())
    inner.allreduce([wanted]).wait()
    for kind, power in wanted.cpu().nonzero().tolist():
        _seen[group].add((kind, power))  # a newcomer passes them on to the next one
        _run(inner, _KINDS[kind], 1 << power)


def _run(inner: Any, kind: str, size_bytes: int) -> None:
    count = max(1, size_bytes // torch.float32.itemsize // inner.size())
    whole = torch.zeros(count * inner.size(), dtype=torch.float32, device=device.current())
    own = whole.narrow(0, count * inner.rank(), count)
    if kind == "allreduce":
        work = inner.allreduce([whole])
    elif kind == "allgather":
        work = inner._allgather_base(whole, own)
    elif kind == "reducescatter":
        work = inner._reduce_scatter_base(own, whole)
    else:
        work = inner.broadcast([whole], dist.BroadcastOptions())
    work.wait()
    device.synchronize()
