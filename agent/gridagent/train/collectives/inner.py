"""The real process groups behind the forwarding ones: gloo for the host, NCCL for the device."""

import contextlib
import os
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, ProcessGroup, Store

from gridagent.host.open_files import make_room
from gridagent.train import device
from gridagent.train.collectives import nccl, sockets

_LEAVING_TAG = 0x67726970
_LEAVING_S = 60.0


def default_cuda_backend() -> str:
    """Return what the backend "grid" stands for here. GRIDAGENT_CUDA_INNER=gloo avoids nccl."""
    wanted = os.environ.get("GRIDAGENT_CUDA_INNER", "nccl") != "gloo"
    return "nccl" if wanted and nccl.is_usable() else "gloo"


def inner_group(
    store: Store,
    rank: int,
    size: int,
    timeout: timedelta,
    cuda_backend: str = "gloo",
    settings: nccl.Settings | None = None,
) -> ProcessGroup:
    """Return a full `ProcessGroup`: gloo for CPU tensors, and `cuda_backend` for an accelerator's."""
    make_room(size)  # gloo connects to every peer, and says so itself if it cannot
    group = ProcessGroup(store, rank, size)
    group._set_default_backend(ProcessGroup.BackendType.GLOO)
    options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    options._timeout = timeout
    options._devices = [dist.ProcessGroupGloo.create_device(hostname=node_address())]
    with sockets.tracking(group):
        gloo = dist.ProcessGroupGloo(store, rank, size, options)
    _start_sequence(gloo)
    group._register_backend(torch.device("cpu"), ProcessGroup.BackendType.GLOO, gloo)
    group._set_group_name(f"inner-{rank}-{size}")  # type: ignore[arg-type]  # NCCL keeps the script's name
    accelerator = device.accelerator_type()
    if cuda_backend == default_cuda_backend() == "nccl":
        backend = nccl.create(PrefixStore("nccl", store), rank, size, timeout, settings or nccl.Settings())
        _start_sequence(backend)
        group._register_backend(torch.device(accelerator), ProcessGroup.BackendType.NCCL, backend)
    elif accelerator in dist.Backend.backend_capability["gloo"]:
        group._register_backend(torch.device(accelerator), ProcessGroup.BackendType.GLOO, gloo)
    return group


def _start_sequence(backend: Any) -> None:
    if torch.__version__ < "2.14":  # since then it does nothing but warn
        backend._set_sequence_number_for_group()


def leave_together(world: Any) -> None:
    """Wait, for a limited time, until all ranks are about to close the world group.

    A closed connection is the only sign of a peer's death during an NCCL collective, so a rank that has
    finished must keep its own open until the others have too. A barrier could pair with one of the script.
    """
    token = torch.zeros(1, device="cpu")
    calls, peers = (world.send, world.recv), range(1)
    if world.rank() == 0:
        calls, peers = (world.recv, world.send), range(1, world.size())
    with contextlib.suppress(RuntimeError):  # a peer is gone already, or late
        for call in calls:
            for peer in peers:
                call([token], peer, _LEAVING_TAG).wait(timedelta(seconds=_LEAVING_S))


def node_address() -> str:
    """Return this node's address as peers reach it. Every listener binds to it."""
    return os.environ.get("GRIDAGENT_ADDR") or "127.0.0.1"
