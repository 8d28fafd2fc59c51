"""Which scripts can take quorum steps."""

from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train.errors import SessionError
from gridagent.train.rank.inventory import RankState, is_sharded
from gridagent.train.state.instances import instances
from gridagent.train.state.optimizers import partitioned

#: A replica's gradient is one msgpack value, which must stay below 4 GiB.
_GRADIENT_BYTES_MAX = 4_000_000_000


def refuse(what: str, advice: str = "") -> NoReturn:
    """Raise `SessionError`."""
    otherwise = "unset GRIDAGENT_QUORUM to train synchronously"
    raise SessionError(f"quorum steps do not support {what}: {advice}{', or ' if advice else ''}{otherwise}")


def check(state: RankState) -> None:
    """Raise `SessionError` if the replicas could not be kept equal."""
    if state.engines:
        refuse(state.engines[0].package or "FSDP", "use DistributedDataParallel")
    for code, text, _ in state.blockers(aborted=True):
        if code in ("unregistered-model", "unregistered-optimizer"):
            raise SessionError(text)
    _check_modules(state)
    _check_optimizers(state)
    buffers = [buffer for module in state.modules.values() for buffer in module.buffers()]
    if sum(t.numel() * t.element_size() for t in (*_trained(state), *buffers)) > _GRADIENT_BYTES_MAX:
        refuse("more than 4 GB of gradients and buffers")


def _check_modules(state: RankState) -> None:
    hook_states = (hook_state for replica in state.replicas for _, hook_state in replica._comm_hooks)
    if not all(hook_state is None or isinstance(hook_state, dist.ProcessGroup) for hook_state in hook_states):
        refuse("a DDP communication hook with state", "remove it")
    for part in (part for module in state.modules.values() for part in module.modules()):
        if isinstance(part, nn.SyncBatchNorm):
            refuse("SyncBatchNorm", "use BatchNorm")
        if isinstance(part, nn.Embedding | nn.EmbeddingBag) and part.sparse:
            refuse("sparse gradients", "pass sparse=False")


def _check_optimizers(state: RankState) -> None:
    schedulers = instances("torch.optim.lr_scheduler", "LRScheduler")
    for name, optimizer in state.optimizers.items():
        if partitioned(optimizer) or isinstance(optimizer, torch.optim.LBFGS):
            refuse("ZeroRedundancyOptimizer and LBFGS", "use another optimizer")
        is_scheduled = any(getattr(scheduler, "optimizer", None) is optimizer for scheduler in schedulers)
        if is_scheduled and all(
            isinstance(tree, dict | torch.amp.GradScaler) for tree in state.trees.values()
        ):
            refuse(f"the unregistered LR scheduler of {name}", "pass it to Session")


def ranks_per_replica(state: RankState) -> int:
    """Return 1 for DDP, and the shards of HSDP. Raises `SessionError` for any other layout."""
    world_size = dist.get_world_size()
    whole = [ddp for ddp in state.replicas if ddp.process_group.size() == world_size]
    replicated = {id(p) for ddp in whole if not ddp.parameters_to_ignore for p in ddp.parameters()}
    widths = {_shards(p) if is_sharded(p) else int(id(p) in replicated) for p in _trained(state)}
    if len(widths) != 1 or not (width := widths.pop()):
        refuse(
            "this model's layout",
            "put all trained parameters under DDP over all ranks or fully_shard on a (replicate, shard) mesh",
        )
    if width == world_size:
        refuse("a job with one replica", "start at least three")
    return width


def _trained(state: RankState) -> list[Any]:
    groups = (group for optimizer in state.optimizers.values() for group in optimizer.param_groups)
    return [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]


def _shards(parameter: Any) -> int:
    ranks, placements = parameter.device_mesh.mesh, parameter.placements
    in_order = ranks.flatten().tolist() == list(range(dist.get_world_size()))
    return int(ranks.shape[1]) if in_order and len(placements) == 2 and placements[0].is_replicate() else 0
