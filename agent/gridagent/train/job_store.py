"""The job's store, in which ranks agree without a collective."""

from typing import Any

import torch.distributed as dist


def job_store() -> Any:
    """Return the store of the default process group.

    torch's private getter comes first, since a handover replaces only the store that it returns.
    """
    if getter := getattr(dist.distributed_c10d, "_get_default_store", None):
        return getter()
    world: Any = dist.group.WORLD
    return world.get_group_store()
