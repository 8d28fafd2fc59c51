"""The job's store, in which ranks agree without a collective."""

import functools
from typing import Any

import torch.distributed as dist


def job_store() -> Any:
    """Return the store of the default process group.

    torch's private getter comes first, since a handover replaces only the store that it returns.
    """
    if not dist.is_initialized():
        return _store_of_single_rank()
    if getter := getattr(dist.distributed_c10d, "_get_default_store", None):
        return getter()
    world: Any = dist.group.WORLD
    return world.get_group_store()


@functools.cache
def _store_of_single_rank() -> Any:
    """A framework trains on one device without a process group."""
    return dist.HashStore()
