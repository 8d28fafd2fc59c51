"""The real process groups behind the forwarding ones: gloo for the host, NCCL for the device."""

import contextlib
import os
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import PrefixStore, ProcessGroup, Store

from gridagent.common.host.open_files import make_room
from gridagent.train.collectives import nccl, sockets
from gridagent.train.collectives.failures import tensors_in
from gridagent.train.common import device, trace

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
    *,
    all_interfaces: bool = False,
) -> ProcessGroup:
    """Return a full `ProcessGroup`: gloo for CPU tensors, and `cuda_backend` for an accelerator's.

    gloo uses the first interface of GLOO_SOCKET_IFNAME, or as torch does, `all_interfaces`.
    """
    group = _without_backends(store, rank, size, ProcessGroup.BackendType.GLOO)
    with sockets.tracking(group):
        gloo = _gloo(store, rank, size, timeout, all_interfaces=all_interfaces)
    group._register_backend(torch.device("cpu"), ProcessGroup.BackendType.GLOO, gloo)
    # By the script's name, the flight recorder shows a deadlock. NCCL has that name in every generation.
    name = settings.name if settings and settings.is_first else f"inner-{rank}-{size}"
    group._set_group_name(name)  # type: ignore[arg-type]
    accelerator = device.accelerator_type()
    if cuda_backend == default_cuda_backend() == "nccl":
        _add_nccl(group, store, rank, size, timeout, settings or nccl.Settings())
    elif accelerator in dist.Backend.backend_capability["gloo"]:
        group._register_backend(torch.device(accelerator), ProcessGroup.BackendType.GLOO, gloo)
    return group


class GlooOnDemand:
    """An NCCL group that connects gloo at its first collective on the host, if it ever has one.

    gloo connects every pair of members, and a job may have many large groups. Only the world's connections
    are needed to notice a death.
    """

    def __init__(self, store: Store, rank: int, size: int, timeout: timedelta, settings: nccl.Settings):
        self.torchs_group = _without_backends(store, rank, size, ProcessGroup.BackendType.NCCL)
        self.has_gloo = False
        self._place = store, rank, size
        self._timeout = timeout
        _add_nccl(self.torchs_group, store, rank, size, timeout, settings)

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout
        self.torchs_group.set_timeout(timeout)

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.torchs_group, name)
        if self.has_gloo or not callable(member):
            return member

        def call(*args: Any, **kwargs: Any) -> Any:
            first = next(tensors_in(args), None)
            if not self.has_gloo and (name.endswith("barrier") or (first is not None and first.is_cpu)):
                with sockets.tracking(self):
                    gloo = _gloo(*self._place, self._timeout, all_interfaces=True)
                self.torchs_group._register_backend(torch.device("cpu"), ProcessGroup.BackendType.GLOO, gloo)
                self.has_gloo = True
            return member(*args, **kwargs)

        return call


def torchs_group(inner: Any) -> Any:
    """Return the `ProcessGroup` itself, also of a `GlooOnDemand`."""
    return getattr(inner, "torchs_group", inner)


def _without_backends(store: Store, rank: int, size: int, default: Any) -> ProcessGroup:
    group = ProcessGroup(store, rank, size)
    group._set_default_backend(default)
    return group


def _gloo(store: Store, rank: int, size: int, timeout: timedelta, *, all_interfaces: bool) -> Any:
    options = dist.ProcessGroupGloo._Options()  # type: ignore[attr-defined]
    options._timeout = timeout
    options._devices = devices = _gloo_devices()[: None if all_interfaces else 1]
    options._threads = 2 * len(devices)  # as torch has it
    make_room(size * len(devices))  # gloo connects to every peer, and says so itself if it cannot
    # With torch's own keys: a peer may have no agent.
    gloo = dist.ProcessGroupGloo(store, rank, size, options)
    _start_sequence(gloo)
    return gloo


def _interfaces() -> list[str]:
    return list(filter(None, os.environ.get("GLOO_SOCKET_IFNAME", "").split(",")))


def interface_count() -> int:
    """Return how many connections a group of the script should have to each peer."""
    return len(_interfaces()) or 1


def _gloo_devices() -> list[Any]:
    """Return gloo's listeners: on the interfaces of GLOO_SOCKET_IFNAME, else at the node's address."""
    try:
        named = [dist.ProcessGroupGloo.create_device(interface=name) for name in _interfaces()]
    except RuntimeError as error:  # a job that names only NCCL runs under torchrun with any value
        trace.info("GLOO_SOCKET_IFNAME is not used: %s", error)
        named = []
    return named or [dist.ProcessGroupGloo.create_device(hostname=node_address())]


def _add_nccl(
    group: ProcessGroup, store: Store, rank: int, size: int, timeout: timedelta, settings: nccl.Settings
) -> None:
    backend = nccl.create(PrefixStore("nccl", store), rank, size, timeout, settings)
    _start_sequence(backend)
    if nccl.is_rewritten():  # registering binds the backend to the group's device, or to a guess
        group.bound_device_id = nccl.device_for(settings, rank)
    group._register_backend(torch.device(device.accelerator_type()), ProcessGroup.BackendType.NCCL, backend)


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
