"""Tell whether a rank has replicas, and clear what an aborted step leaves in FSDP2 and in pipelines."""

from collections.abc import Callable, Iterator
from typing import Any

from gridagent.train.rank.inventory import RankState, is_sharded
from gridagent.train.state.instances import instances
from gridagent.train.state.optimizers import indexed, partitioned

#: What torch's pipeline schedules and stages collect during a step and expect to be empty before the next.
_PIPELINE_SCRATCH = (
    "_deferred_stages",
    "_finalized_stages",
    "_forward_chunk_states",
    "_internal_losses",
    "backward_state",
    "bwd_cache",
    "bwd_recv_ops",
    "dw_runner",
    "fwd_cache",
    "fwd_recv_ops",
    "unshard_ops",
    "unsharded_stages",
)


def has_replicas(state: RankState, world_size: int) -> bool:
    """Return whether other ranks have the same parameters and optimizer state, as with DDP and HSDP."""
    parameters: list[Any] = [param for module in state.modules.values() for param in module.parameters()]
    return _all_kept_equal(state, world_size) and all(
        param.placements[0].is_replicate() and param.device_mesh.size(0) > 1
        for param in parameters
        if is_sharded(param)
    )


def _all_kept_equal(state: RankState, world_size: int) -> bool:
    """Return whether each trained parameter is a DTensor, or is kept equal by a DDP over all ranks."""
    reduced = {
        id(parameter)
        for ddp in state.replicas
        if ddp.process_group.size() == world_size
        for name, parameter in ddp.module.named_parameters()
        if name not in ddp.parameters_to_ignore
    }
    optimizers = state.optimizers.values()
    trained = [param for optimizer in optimizers for param in indexed(optimizer) if param.requires_grad]
    known = bool(trained or reduced) and all(is_sharded(param) or id(param) in reduced for param in trained)
    return known and not any(map(partitioned, optimizers))


def fully_sharded(state: RankState) -> Iterator[Any]:
    """Yield all modules that went through `fully_shard`."""
    for module in state.modules.values():
        yield from (child for child in module.modules() if hasattr(child, "_get_fsdp_state"))


def make_eval_reset(state: RankState) -> Callable[[], None]:
    """Return a function that resets FSDP2 after a forward pass that had no backward pass.

    FSDP2 then keeps some parameters gathered and prefetches more in the next backward pass. A rank that
    repeats the next step has lost both, so all ranks must reset, or their collectives differ.
    """
    modules = list(fully_sharded(state))

    def end() -> None:
        for engine in state.engines:
            engine.release()
        for module in modules:
            fsdp = module._get_fsdp_state()
            if fsdp._is_root and fsdp._comm_ctx.post_forward_order:
                _reset(module)

    return end


def _reset(root: Any) -> None:
    """Reset FSDP2's iteration, but keep the reduced gradients, which torch 2.16 would drop."""
    states = root._get_fsdp_state()._state_ctx.all_states
    groups = [group for state in states for group in state._fsdp_param_groups]
    kept = [(param, param.sharded_param.grad) for group in groups for param in group.fsdp_params]
    root.reset_iter_state()
    for param, gradient in kept:
        param.sharded_param.grad = gradient


def _release_receives(stage: Any) -> None:
    """Drop the buffers that torch 2.16 allocates for each receive. Earlier releases keep theirs for good."""
    for receives in (*stage.args_recv_info.values(), *stage.grad_recv_info.values()):
        for receive in receives:
            if hasattr(receive, "allocate_buffer"):
                receive.buffer = None


def forget_step(state: RankState) -> None:
    """Drop gathered parameters, which may be zeros that no peer sent, gradients and micro-batches."""
    for engine in state.engines:
        engine.release()
    schedules = instances("torch.distributed.pipelining.schedules", "_PipelineSchedule")
    stages = [
        stage for schedule in schedules for stage in getattr(schedule, "_stages", None) or [schedule._stage]
    ]
    for part in (*schedules, *stages):
        for name in _PIPELINE_SCRATCH:
            getattr(part, name, []).clear()
    for stage in stages:
        _release_receives(stage)
    for module in fully_sharded(state):
        fsdp = module._get_fsdp_state()
        if fsdp._is_root:
            _reset(module)
        for parameter in (param for group in fsdp._fsdp_param_groups for param in group.fsdp_params):
            if "unsharded_accumulated_grad" in vars(parameter):  # in torch 2.16 it only shows the next one
                parameter.unsharded_accumulated_grad = None
            if hasattr(parameter, "_unsharded_param"):
                parameter._unsharded_param.grad = None
