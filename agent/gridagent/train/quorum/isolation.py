"""Cuts a replica's process groups off from the others, and notices when DDP or FSDP would have reduced."""

import functools
import sys
import traceback
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from gridagent.train.collectives.failures import tensors_in
from gridagent.train.collectives.fake_group import FakeGroup
from gridagent.train.collectives.group import COLLECTIVES, GroupError, GroupRegistry
from gridagent.train.collectives.no_compile import untraced

_DDP = "torch.nn.parallel.distributed"
_PLUMBING = ("gridagent.", "torch._dynamo.")


class Isolation:
    """Calls `reduce` at the end of each backward pass that is not under `no_sync`."""

    def __init__(self, registry: GroupRegistry, siblings: range, reduce: Callable[[], None]) -> None:
        self._depth = 0  #: activation checkpointing nests backward passes
        self._wants_reduction = self._closed = False
        self._former = []  #: closing them could wait for a dead peer
        for group in registry.groups():
            if not set(group.ranks).issubset(siblings):
                self._former.append(group.take_inner())
                group.inner = _LocalGroup(group.rank(), group.size(), self._check)
        self._backward = torch.autograd.backward

        @functools.wraps(self._backward)
        def backward(*args: Any, **kwargs: Any) -> None:
            self._depth += 1
            try:
                self._backward(*args, **kwargs)
            finally:
                self._depth -= 1
            if self._wants_reduction and not self._depth:
                self._wants_reduction = False
                reduce()

        torch.autograd.backward = backward

    def close(self) -> None:
        self._closed = True
        torch.autograd.backward = self._backward

    def _check(self, method: str) -> bool:
        """Return whether the collective reduces gradients. Raises `GroupError` if it is the script's own."""
        names = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
        if self._depth and method.startswith("allreduce"):
            self._wants_reduction = True
            return True
        caller = next((name for name in names if not name.startswith(_PLUMBING)), "")
        if (method == "broadcast" and caller == _DDP) or (method == "barrier" and self._closed):
            return False
        raise GroupError(
            f"{method} across replicas is not possible with quorum steps: a replica may be dead or at another"
            " step. Call it before the Session is created, or use this replica's own values."
            " A last barrier can follow session.close()"
        )


@untraced
class _LocalGroup:
    """Answers as if every replica had this one's data, which leaves its own gradient in `.grad`."""

    def __init__(self, rank: int, size: int, check: Callable[[str], bool]) -> None:
        self._fake, self._size, self._check = FakeGroup(rank, size), size, check

    def __getattr__(self, name: str) -> Any:
        return functools.partial(self._run, name) if name in COLLECTIVES else getattr(self._fake, name)

    def _run(self, method: str, *args: Any, **kwargs: Any) -> Any:
        if self._check(method):
            options = next(iter((*args[1:], *kwargs.values())), None)
            if getattr(options, "reduceOp", dist.ReduceOp.SUM) != dist.ReduceOp.AVG:
                for tensor in tensors_in(args[0]):
                    tensor.mul_(self._size)
        return getattr(self._fake, method)(*args, **kwargs)
