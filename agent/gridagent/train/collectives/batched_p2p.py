"""Batch `batch_isend_irecv` on forwarding groups. Sends that cross deadlock in NCCL unless they are batched.

torch 2.13 batches only if the group's type is exactly `ProcessGroup`.
"""

from types import FunctionType
from typing import Any

from torch.distributed import distributed_c10d as c10d

from gridagent.train.collectives.group import ForwardingGroup

_TORCHS_OWN = "_gridagent_unbatched"


def install() -> None:
    """Replace the function's code, so that modules that have imported it by name are served too."""
    vars(c10d).setdefault(_TORCHS_OWN, FunctionType(c10d.batch_isend_irecv.__code__, vars(c10d)))
    vars(c10d)[_gridagent_batch.__name__] = _gridagent_batch
    c10d.batch_isend_irecv.__code__ = _entry.__code__


def _entry(p2p_op_list: list[Any]) -> Any:
    return _gridagent_batch(p2p_op_list)  # looked up in c10d's globals


def _gridagent_batch(operations: list[Any]) -> Any:
    c10d._check_p2p_op_list(operations)
    group, first = operations[0].group, operations[0].tensor
    if not isinstance(group, ForwardingGroup) or not group.has_nccl or first.is_cpu:
        return vars(c10d)[_TORCHS_OWN](operations)
    group._start_coalescing(first.device)
    try:
        for operation in operations:
            peer = {"group_dst" if operation.op is c10d.isend else "group_src": operation.group_peer}
            operation.op(operation.tensor, group=group, tag=operation.tag, **peer)
    finally:
        work = group._end_coalescing(first.device)
    return [work]
