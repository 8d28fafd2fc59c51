"""Which of its node's GPUs a process has. Indices differ from process to process, so it reports the UUID."""

import fcntl
import os
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import nn

from gridagent import wire
from gridagent.node.users.names import own_uid
from gridagent.train.common import device
from gridagent.train.errors import SessionError


def devices_of(modules: Iterable[nn.Module]) -> list[torch.device]:
    """Return the accelerators on which the modules compute."""
    found = {}
    for tensor in (tensor for module in modules for tensor in (*module.parameters(), *module.buffers())):
        mesh = getattr(tensor, "device_mesh", None)
        if not (tensor.is_cpu or tensor.is_meta):
            found[tensor.device] = True
        elif mesh is not None and mesh.device_type != "cpu":  # FSDP has offloaded it
            found[torch.device(mesh.device_type, device.current_index())] = True
    return list(found)


def describe(index: int) -> wire.Gpu:
    """Identify one of the GPUs that this process sees."""
    properties = device.module().get_device_properties(index)
    pci = [getattr(properties, f"pci_{part}_id", -1) for part in ("domain", "bus", "device")]
    return wire.Gpu(
        uuid=f"GPU-{properties.uuid}",
        pci="" if -1 in pci else "{:04x}:{:02x}:{:02x}".format(*pci),
        index=index,
        visible=device.count(),
        by_local_rank=os.environ.get("LOCAL_RANK") == str(index),
    )


def guess_node_indices(gpu: wire.Gpu | None) -> list[int]:
    """Return the GPUs' indices on the node as the environment suggests them, for an agent without NVML."""
    listed = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    if gpu:
        listed = listed[gpu.index : gpu.index + 1] if any(listed) else [str(gpu.index)]
    elif (local_rank := os.environ.get("LOCAL_RANK", "")).isdecimal():  # as for a rank of the same launcher
        listed = listed[int(local_rank) : int(local_rank) + 1] or listed
    return [int(name) for name in listed if name.strip().isdecimal()]


def claim(gpu: wire.Gpu, home: Path) -> bool:
    """Mark a GPU as used until this process ends. Return whether it was free."""
    folder = home if own_uid() is None else home / "launch"  # where a guest can write
    try:
        descriptor = os.open(folder / f"{gpu.uuid}.lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError:  # a full disk: a plan still refuses two processes on one GPU
        return True
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        return False
    return True


def visible_gpus() -> list[wire.Gpu]:
    """Return the GPUs that this process sees."""
    if not hasattr(device.module(), "get_device_properties"):  # the CPU and Apple's MPS have no UUIDs
        return []
    return [describe(index) for index in range(device.count())]


def choose_for_spare(wanted: str, home: Path) -> wire.Gpu | None:
    """Claim the GPU with this index or UUID; without one, that of the local rank, or else a free one.

    Raises `SessionError` if `wanted` is not among the visible GPUs.
    """
    gpus = visible_gpus()
    if wanted and not (gpus := [gpu for gpu in gpus if wanted in (str(gpu.index), gpu.uuid)]):
        raise SessionError(
            f"--gpu {wanted!a} is none of the {len(visible_gpus())} GPUs that torch sees here: give an index"
            " from 0, or a UUID of `nvidia-smi -L`"
        )
    local_rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID")
    gpus.sort(key=lambda gpu: str(gpu.index) != local_rank)
    # If all are taken, the spare can still serve a job that trains on CPUs.
    return next((gpu for gpu in gpus if claim(gpu, home)), gpus[0] if gpus else None)
