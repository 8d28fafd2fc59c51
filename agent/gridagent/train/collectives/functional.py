"""The two functional collectives whose C++ asks a group for a backend, which a forwarding group has not."""

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gridagent.train.collectives.group import ForwardingGroup

_native: Any = torch._C
_libraries: list[Any] = []  #: a library's kernels last as long as it does


def install() -> None:
    """Register them for each kind of device, which goes before torch's own for all."""
    if _libraries:
        return
    library = torch.library.Library("_c10d_functional", "IMPL")
    _libraries.append(library)
    for name, kernel in (("all_gather_into_tensor_out", _gather_into), ("batch_p2p_ops", _send_and_receive)):
        for key in ("CPU", "CUDA", "PrivateUse1") if hasattr(torch.ops._c10d_functional, name) else ():
            library.impl(name, kernel, key)


def _resolved(group: Any) -> Any:
    if isinstance(group, str):
        return _native._distributed_c10d._resolve_process_group(group)
    return dist.ProcessGroup.unbox(group) if isinstance(group, torch.ScriptObject) else group


def _torchs_own(name: str, *args: Any, **kwargs: Any) -> Any:
    operator = getattr(torch.ops._c10d_functional, name).default
    return operator._op_dk(_native.DispatchKey.CompositeExplicitAutograd, *args, **kwargs)


def _gather_into(own: Tensor, size: int, name: Any, *, out: Tensor) -> Tensor:
    if not isinstance(group := _resolved(name), ForwardingGroup):
        _torchs_own("all_gather_into_tensor_out", own, size, name, out=out)
        return out
    _native._distributed_c10d._register_work(out, group.forward("_allgather_base", (out, own), {}))
    return out


def _send_and_receive(
    kinds: list[str], peers: list[int], tags: list[int], tensors: list[Tensor], name: str
) -> list[Tensor]:
    if not isinstance(group := _resolved(name), ForwardingGroup):
        return list(_torchs_own("batch_p2p_ops", kinds, peers, tags, tensors, name))
    calls = {"isend": dist.isend, "irecv": dist.irecv}
    operations = [
        dist.P2POp(calls[kind], tensor, group=group, tag=tag, group_peer=peer)
        for kind, peer, tag, tensor in zip(kinds, peers, tags, tensors, strict=True)
    ]
    works = dist.batch_isend_irecv(operations)
    results = [one if kind == "irecv" else one.new_empty(0) for kind, one in zip(kinds, tensors, strict=True)]
    for index, result in enumerate(results):
        _native._distributed_c10d._register_work(result, works[index % len(works)])  # a batch has one work
    return results
