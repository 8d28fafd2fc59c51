"""Leaves a void step of DDP early, for the job waits: before or after its forward pass, or in its backward.

After a forward pass its reducer waits for gradients, and would reduce those of the next backward pass, also
under `no_sync`: one collective more than the other ranks make. torch's own way out, `_reset_state`, changes
the buckets.
"""

import functools
import math
import sys
import threading
import traceback
from collections.abc import Sequence
from types import FrameType
from typing import Any

import torch

from gridagent.train.collectives.failures import DDP_FILE, FailureHandler, StepAborted, called_by_script
from gridagent.train.context import CONTEXT
from gridagent.train.state.inventory import RankState
from gridagent.train.step.fsdp import fully_sharded

#: Places in a replica's backward pass where it may be left. Each costs every step some ten microseconds.
_EXITS = 16


def add_exits(state: RankState, failures: FailureHandler) -> None:
    """From now on a step that is void raises `StepAborted` soon, where `disarm` can follow."""
    for replica in state.replicas:
        replica.register_forward_hook(_at_forward)
    if list(fully_sharded(state)):
        return
    failures.exit = _at_buffers
    leave = functools.partial(_after_gradient, failures, state.replicas)
    for replica in state.replicas:
        replica.register_forward_pre_hook(_at_forward)
        trained = [its for its in replica.parameters() if its.requires_grad]
        for parameter in trained[:: math.ceil(len(trained) / _EXITS) or 1]:
            parameter.register_post_accumulate_grad_hook(leave)


def _at_forward(*_: Any) -> None:
    """No method: a model is copied with its hooks. And nothing in a graph that torch.compile traces."""
    if not torch.compiler.is_compiling():
        _leave(sys._getframe())


def _at_buffers(caller: FrameType) -> None:
    """Ranks that are early wait where DDP hands out its buffers, and learn of a death there."""
    if not (caller.f_code.co_filename.endswith(DDP_FILE) and "broadcast" in caller.f_code.co_name):
        return
    for frame, _ in traceback.walk_stack(caller):
        if frame.f_code.co_filename.endswith(DDP_FILE) and frame.f_code.co_name == "forward":
            _leave(frame.f_back)
            return


def _leave(frame: FrameType | None) -> None:
    failures, session = CONTEXT.registry.failures, CONTEXT.session
    if not failures or threading.get_ident() != failures.trainer or not failures.in_vain():
        return
    if session and called_by_script(frame) and all(map(can_disarm, session.state.replicas)):
        failures.left_early = True
        raise StepAborted(failures.failure)


def _after_gradient(failures: FailureHandler, replicas: Sequence[Any], _parameter: torch.Tensor) -> None:
    """Not with a communication hook: nobody would wait for what that still writes into a bucket."""
    if torch.compiler.is_compiling() or not failures.in_vain():
        return
    if all(can_disarm(its) and not its._comm_hooks for its in replicas):
        failures.left_early = True
        raise StepAborted(failures.failure)


def can_disarm(replica: Any) -> bool:
    """Not where it counts hooks, wants sparse gradients, is still learning their order, or waits for those of
    parameters that the script has frozen for now."""
    settled = replica._has_rebuilt_buckets or replica.find_unused_parameters
    if not settled or replica.static_graph:
        return False
    trained, sparse = replica._build_params_for_reducer()
    return not any(sparse) and len(trained) == replica._get_ddp_logging_data()["num_parameter_tensors"]


def show_buckets(state: RankState) -> None:
    """After a warm-up: also a parameter that it did not use gets its place in a bucket as its gradient.

    For `optimizers.keep_zeroed`: DDP divides a gradient that lies there, and multiplies any other. All ranks
    of the live groups must come here.
    """
    for replica in state.replicas:
        kept = any(parameter.grad is not None for parameter in replica.parameters())
        lacking = replica.find_unused_parameters and replica.gradient_as_bucket_view
        if kept and lacking and can_disarm(replica):
            _give_zeros(replica)


def disarm(replica: Any) -> None:
    """Tells its reducer, while the groups are dropped, that all gradients are there.

    To make them first takes twice as long, but one that looks for unused parameters insists on it.
    """
    if replica.find_unused_parameters:
        _give_zeros(replica)
        return

    def tell(_gradient: torch.Tensor) -> None:  # it listens only within a backward pass
        for index in range(len(replica._build_params_for_reducer()[0])):
            replica.reducer._autograd_hook(index)

    nothing = torch.zeros((), requires_grad=True)
    nothing.register_hook(tell)
    replica.reducer.prepare_for_backward([])
    torch.autograd.backward(nothing)


def _give_zeros(replica: Any) -> None:
    """For all gradients. It reduces them, unless the groups are dropped."""
    with torch.set_grad_enabled(True):
        outputs = [its.view_as(its) for its in replica._build_params_for_reducer()[0]]
    replica.reducer.prepare_for_backward(outputs)
    torch.autograd.backward(outputs, [its.new_zeros(()).expand_as(its) for its in outputs])
