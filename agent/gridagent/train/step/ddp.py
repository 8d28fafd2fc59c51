"""Exit an aborted DDP step early, since the job is waiting: before or after its forward pass.

After a forward pass DDP's reducer waits for gradients, and would reduce those of the next backward pass even
under `no_sync`: one collective more than on the other ranks. torch's own `_reset_state` would change the
buckets.
"""

import sys
import threading
import traceback
from types import FrameType
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from gridagent.train.collectives.failures import DDP_FILE, FailureHandler, StepAborted, called_by_script
from gridagent.train.rank.context import CONTEXT
from gridagent.train.rank.inventory import RankState
from gridagent.train.step.fsdp import fully_sharded


def add_forward_exits(state: RankState, failures: FailureHandler) -> list[RemovableHandle]:
    """Add hooks that raise `StepAborted` around the forward pass of an aborted step, if `disarm` works."""
    hooks = [replica.register_forward_hook(_at_forward) for replica in state.replicas]
    if list(fully_sharded(state)):
        return hooks
    failures.exit = _at_buffers
    return hooks + [replica.register_forward_pre_hook(_at_forward) for replica in state.replicas]


def _at_forward(*_: Any) -> None:
    """Exit an aborted step, unless torch.compile is tracing.

    This hook is a function, not a method, because a copy of a model includes its hooks.
    """
    if not torch.compiler.is_compiling():
        _leave(sys._getframe())


def _at_buffers(caller: FrameType) -> None:
    """Exit an aborted step at DDP's buffer broadcast, where fast ranks wait and notice a dead peer."""
    if not (caller.f_code.co_filename.endswith(DDP_FILE) and "broadcast" in caller.f_code.co_name):
        return
    for frame, _ in traceback.walk_stack(caller):
        if frame.f_code.co_filename.endswith(DDP_FILE) and frame.f_code.co_name == "forward":
            _leave(frame.f_back)
            return


def _leave(frame: FrameType | None) -> None:
    failures = CONTEXT.registry.failures
    session = CONTEXT.session
    if not failures or threading.get_ident() != failures.trainer or not failures.is_step_aborted():
        return
    if session and called_by_script(frame) and all(map(can_disarm, session.state.replicas)):
        failures.left_early = True
        raise StepAborted(failures.failure)


def can_disarm(replica: Any) -> bool:
    """Return whether `disarm` works on this DDP module.

    It does not if the reducer counts hooks (static graph), expects sparse gradients, is still learning their
    order, or waits for parameters that the script has temporarily frozen.
    """
    settled = replica._has_rebuilt_buckets or replica.find_unused_parameters
    if not settled or replica.static_graph:
        return False
    trained, sparse = replica._build_params_for_reducer()
    return not any(sparse) and len(trained) == replica._get_ddp_logging_data()["num_parameter_tensors"]


def bind_bucket_views(state: RankState) -> None:
    """After a warm-up, make the gradients of the parameters that it did not use bucket views too.

    `optimizers.keep_zeroed` needs this, because DDP divides a gradient that is a bucket view, but multiplies
    any other. All ranks of the live groups must call this.
    """
    for replica in state.replicas:
        kept = any(parameter.grad is not None for parameter in replica.parameters())
        lacking = replica.find_unused_parameters and replica.gradient_as_bucket_view
        if kept and lacking and can_disarm(replica):
            _backward_zeros(replica)


def disarm(replica: Any) -> None:
    """Mark all gradients as ready in the reducer, while the groups are dropped.

    Creating the gradients first takes twice as long, but `find_unused_parameters` requires it.
    """
    if replica.find_unused_parameters:
        _backward_zeros(replica)
        return

    def mark_ready(_gradient: torch.Tensor) -> None:  # the reducer accepts this only within a backward pass
        for index in range(len(replica._build_params_for_reducer()[0])):
            replica.reducer._autograd_hook(index)

    dummy = torch.zeros((), requires_grad=True)
    dummy.register_hook(mark_ready)
    replica.reducer.prepare_for_backward([])
    torch.autograd.backward(dummy)


def _backward_zeros(replica: Any) -> None:
    """Backpropagate zeros to all parameters. DDP reduces them, unless the groups are dropped."""
    with torch.set_grad_enabled(True):
        outputs = [param.view_as(param) for param in replica._build_params_for_reducer()[0]]
    replica.reducer.prepare_for_backward(outputs)
    torch.autograd.backward(outputs, [output.new_zeros(()).expand_as(output) for output in outputs])
