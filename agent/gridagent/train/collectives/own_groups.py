"""What a session needs on torch's own process groups, below the level `live`."""

import torch.distributed as dist

from gridagent.train.collectives.inner import default_cuda_backend
from gridagent.train.common import device


class _OwnBackends:
    """The names of torch's backends that "grid" stands for.

    They are looked up when a group is made: asking for a GPU at import would come before the script has set
    CUDA_VISIBLE_DEVICES.
    """

    def __get__(self, *_: object) -> str:
        if default_cuda_backend() == "nccl":
            return f"cpu:gloo,{device.accelerator_type()}:nccl"
        return "gloo"


def alias_grid_backend() -> None:
    """Give torch's own groups to a script that asks for the backend "grid"."""
    dist.Backend.GRID = _OwnBackends()  # type: ignore[attr-defined]  # `Backend(name)` reads this attribute
