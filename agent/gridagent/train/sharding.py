"""What differs for attempts under FSDP2: who has the same shard, and what a void step leaves behind."""

from collections.abc import Iterator
from typing import Any

from gridagent.train.state import RankState, is_sharded


def replica_shift(state: RankState, world_size: int) -> int | None:
    """So many ranks further every rank has a replica (HSDP). 0: it has none; None: nothing is sharded."""
    parameters: list[Any] = [its for module in state.modules.values() for its in module.parameters()]
    layouts = {(its.device_mesh, its.placements[0].is_replicate()) for its in parameters if is_sharded(its)}
    shifts = set()
    for mesh, replicated in layouts:
        in_order = mesh.mesh.flatten().tolist() == list(range(world_size))
        shifts.add(world_size // mesh.size(0) % world_size if replicated and in_order else 0)
    return None if not shifts else shifts.pop() if len(shifts) == 1 else 0


def fully_sharded(state: RankState) -> Iterator[Any]:
    """All modules that went through `fully_shard`."""
    for module in state.modules.values():
        yield from (child for child in module.modules() if hasattr(child, "_get_fsdp_state"))


def forget_step(state: RankState) -> None:
    """Drops gathered parameters, which may be zeros that no peer sent, and gradients not yet reduced."""
    for module in fully_sharded(state):
        fsdp = module._get_fsdp_state()
        if fsdp._is_root:
            module.reset_iter_state()
        for parameter in (its for group in fsdp._fsdp_param_groups for its in group.fsdp_params):
            parameter.unsharded_accumulated_grad = None
            if hasattr(parameter, "_unsharded_param"):
                parameter._unsharded_param.grad = None
