"""Fake process groups and a fake store, against which a spare trains before it has a rank.

A spare runs the user's script for the rank that it will take: model, optimizer, DDP or FSDP2, and a
few whole iterations, so that buckets, allocator, kernels and optimizer state exist before the pause.
The fake group reports the real rank and size and completes every collective at once, as if each peer
had sent what we sent. The restored state overwrites those values; what the script keeps from its start-up
is replayed (startup.py).
"""

import importlib
from datetime import timedelta
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import Store

from gridagent.train.collectives import nccl


def work_of(future: Any) -> Any:
    """Return work that completes with the future."""
    return torch._C._distributed_c10d._create_work_from_future(future)  # type: ignore[attr-defined]


def _done(value: Any) -> Any:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(value)
    return work_of(future)


class _Received(dist.Work):
    """A finished receive from any source."""

    def __init__(self, source: int) -> None:
        super().__init__()
        self._source = source

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def _source_rank(self) -> int:
        return self._source


class FakeGroup:
    """The inner group of a spare. Outputs have the right shapes; nothing leaves the process."""

    supports_splitting = True  #: as on a rank, so that torch makes and names the same groups
    supports_coalescing = False
    options = SimpleNamespace(_timeout=None)  #: torch copies a backend's for a split

    def __init__(self, rank: int, size: int, buckets: list[list[int]] | None = None) -> None:
        self._rank = rank
        self._size = size
        self._buckets = buckets
        self._sequence = 0

    # Replaying the job's bucket layout: DDP's reducer rebuilds its buckets after the first backward
    # and takes rank 0's order from two broadcasts of int32 tensors: the flattened indices followed
    # by the number of buckets, then the bucket sizes.
    def broadcast(self, tensors: list[Tensor], *_: Any, **__: Any) -> Any:
        if self._buckets and len(tensors) == 1 and tensors[0].dtype == torch.int32 and tensors[0].dim() == 1:
            flat = [index for bucket in self._buckets for index in bucket]
            if tensors[0].numel() == len(flat) + 1:
                tensors[0].copy_(torch.tensor([*flat, len(self._buckets)], dtype=torch.int32))
            elif tensors[0].numel() == len(self._buckets):
                tensors[0].copy_(torch.tensor([len(bucket) for bucket in self._buckets], dtype=torch.int32))
        return _done(tensors)

    def allreduce(self, tensors: list[Tensor], *_: Any, **__: Any) -> Any:
        return _done(tensors)

    allreduce_coalesced = reduce = allreduce

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], *_: Any, **__: Any) -> Any:
        for gathered, own in zip(outputs, inputs, strict=True):
            for output in gathered:
                output.copy_(own)
        return _done(outputs)

    def allgather_coalesced(
        self, outputs: list[list[Tensor]], inputs: list[Tensor], *_: Any, **__: Any
    ) -> Any:
        for gathered in outputs:
            for output, own in zip(gathered, inputs, strict=True):
                output.copy_(own)
        return _done(outputs)

    def all_gather_single(self, output: Tensor, own: Tensor, *_: Any, **__: Any) -> Any:
        # FSDP2 gathers in place: own lies in output.
        output.view(self._size, -1).copy_(own.reshape(1, -1).clone())
        return _done([output])

    _allgather_base = all_gather_single

    def all_gather_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], *_: Any, **__: Any
    ) -> Any:
        for output, own in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, own)
        return _done(outputs)

    allgather_into_tensor_coalesced = all_gather_single_coalesced

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], *_: Any, **__: Any) -> Any:
        for output, parts in zip(outputs, inputs, strict=True):
            output.copy_(parts[self._rank])
        return _done(outputs)

    def reduce_scatter_single(self, output: Tensor, own: Tensor, *_: Any, **__: Any) -> Any:
        output.copy_(own.view(self._size, -1)[self._rank].view(output.shape).clone())
        return _done([output])

    _reduce_scatter_base = reduce_scatter_single

    def reduce_scatter_single_coalesced(
        self, outputs: list[Tensor], inputs: list[Tensor], *_: Any, **__: Any
    ) -> Any:
        for output, own in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, own)
        return _done(outputs)

    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced

    def all_to_all_single(
        self, output: Tensor, own: Tensor, output_splits: list[int], splits: list[int], *_: Any, **__: Any
    ) -> Any:
        """Every peer sends what this rank sends to itself, so exchanged counts fit the data that follows."""
        to_self = self._split(own, splits)[self._rank].clone()
        for part in self._split(output, output_splits):
            _copy_what_fits(part, to_self)
        return _done([output])

    alltoall_base = all_to_all_single

    def _split(self, tensor: Tensor, splits: list[int]) -> tuple[Tensor, ...]:
        return (
            tensor.detach().split_with_sizes(splits) if splits else tensor.detach().tensor_split(self._size)
        )

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], *_: Any, **__: Any) -> Any:
        for output in outputs:
            _copy_what_fits(output, inputs[self._rank])
        return _done(outputs)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], *_: Any, **__: Any) -> Any:
        for gathered in outputs:  # empty unless we are the root
            for output in gathered:
                output.copy_(inputs[0])
        return _done(outputs)

    def gather_single(self, output: Tensor, own: Tensor, *_: Any, **__: Any) -> Any:
        _copy_what_fits(output, own)  # empty unless we are the root
        return _done([output])

    gather_into_tensor = gather_single

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], *_: Any, **__: Any) -> Any:
        for output in outputs:  # `inputs` is empty unless we are the root
            output.detach().copy_(inputs[0][self._rank] if inputs else torch.zeros(()))
        return _done(outputs)

    def send(self, tensors: list[Tensor], *_: Any, **__: Any) -> Any:
        return _done(tensors)

    def recv(self, tensors: list[Tensor], *_: Any, **__: Any) -> Any:
        for tensor in tensors:
            tensor.detach().zero_()
        return _done(tensors)

    def recv_anysource(self, tensors: list[Tensor], *_: Any, **__: Any) -> Any:
        self.recv(tensors)
        return _Received((self._rank + 1) % self._size)

    def barrier(self, *_: Any, **__: Any) -> Any:
        return _done([])

    def monitored_barrier(self, *_: Any, **__: Any) -> None:
        return None

    def _start_coalescing(self, _device: torch.device) -> None:
        return None

    def _end_coalescing(self, _device: torch.device) -> Any:
        return _done([])

    def _get_sequence_number_for_group(self) -> int:
        return self._sequence

    def _get_backend(self, _device: torch.device) -> Any:
        return self

    def name(self) -> str:
        if not nccl.is_usable():
            return "gloo"
        return "nccl2" if nccl.is_rewritten() else "nccl"

    def eager_connect_single_device(self, _device: torch.device) -> None:
        return None

    def _set_sequence_number_for_group(self) -> None:
        return None

    def set_timeout(self, _timeout: timedelta) -> None:
        return None

    def shutdown(self) -> None:
        return None

    abort = shutdown


def _copy_what_fits(output: Tensor, own: Tensor) -> None:
    """Fill `output` with `own`, repeated or cut: indices stay in their range."""
    if own.numel():
        repeated = own.detach().reshape(-1).repeat(-(-output.numel() // own.numel()))
        output.detach().copy_(repeated[: output.numel()].view(output.shape))
    else:
        output.detach().zero_()


class FakeStore(Store):
    """A store in which every rank has already arrived: barriers in `new_group` pass at once."""

    def __init__(self, world_size: int) -> None:
        super().__init__()
        self._world_size = world_size
        self._values: dict[str, bytes] = {}

    def add(self, key: str, amount: int) -> int:
        if "barrier" in key:
            return self._world_size
        total = int(self._values.get(key, b"0")) + amount
        self._values[key] = str(total).encode()
        return total

    def set(self, key: str, value: Any) -> None:
        self._values[key] = value if isinstance(value, bytes) else str(value).encode()

    def get(self, key: str) -> bytes:
        if key not in self._values:
            raise dist.DistStoreError(f"a warming spare has no value for {key!r}")
        return self._values[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        return None

    def check(self, keys: list[str]) -> bool:
        return all(key in self._values for key in keys)

    def delete_key(self, key: str) -> bool:
        return self._values.pop(key, None) is not None

    def num_keys(self) -> int:
        return len(self._values)

    def set_timeout(self, timeout: timedelta) -> None:
        return None


def install_rendezvous(world_size: int, rank: int) -> None:
    """Make `init_process_group` in this process use a fake store instead of MASTER_ADDR."""
    # The package has a function of that name.
    rendezvous: Any = importlib.import_module("torch.distributed.rendezvous")

    def handler(_url: str, timeout: timedelta | None = None, **_: Any) -> Any:
        yield FakeStore(world_size), rank, world_size

    # torch offers no way to replace a handler; "env" is what a script without init_method asks for.
    for scheme in ("env", "tcp", "file"):
        rendezvous._rendezvous_handlers[scheme] = handler
