"""A job that goes on without a dead rank, where no spare is left: the rank's keeper takes its batches on.

Ranks keep their numbers and the world its size, so DDP divides by what it always did, and the sum over fewer
processes has the gradients of all batches: the global batch and the schedule stay. The order of that sum is
another one, so later losses differ in their last bits.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any

import torch.distributed as dist

from gridagent.train.collectives.group import COLLECTIVES, GroupError
from gridagent.train.context import CONTEXT
from gridagent.train.data.feeds import Feed
from gridagent.train.data.loaders import adapt
from gridagent.train.runtime import Runtime
from gridagent.train.state.inventory import StateError
from gridagent.train.state.rng import Rng
from gridagent.train.step.buddy import Memory

#: What has a meaning without a place for every rank.
_POSSIBLE = frozenset(("allreduce", "allreduce_coalesced", "barrier", "broadcast"))


class ShrunkGroup:
    """The inside of the world's group, `among` the ranks that are left. `places`: any rank -> one of it."""

    def __init__(self, among: Any, places: dict[int, int]) -> None:
        self.among = among
        self._places = places

    def broadcast(self, tensors: Any, opts: Any) -> Any:
        theirs = dist.BroadcastOptions()
        theirs.rootRank, theirs.rootTensor = self._places[opts.rootRank], opts.rootTensor
        return self.among.broadcast(tensors, theirs)

    def __getattr__(self, name: str) -> Any:
        if name in COLLECTIVES and name not in _POSSIBLE:
            raise GroupError(f"{name} needs every rank, and this job has shrunk: requeue it")
        return getattr(self.among, name)


@dataclass
class _Adopted:
    rank: int
    feed: Feed
    rng: Rng

    def next(self) -> Any:
        try:
            return self.feed.next()
        except StopIteration:
            self.feed.reopen()
            return self.feed.next()


class Shares:
    """Of one session."""

    def __init__(self, runtime: Runtime, memory: Memory) -> None:
        self.loader_of: Callable[[int], Any] | None = None
        self.adopted: _Adopted | None = None
        self._runtime, self._memory = runtime, memory
        self._reduced = False  #: the gradients of the batch before

    @property
    def possible(self) -> bool:
        """Could this rank go on among fewer, as far as its script has shown?"""
        state, registry = self._runtime.state, CONTEXT.registry
        if self.loader_of is None or not state.replicas:
            return False
        return len(state.loaders) == registry.created == 1 and registry.methods <= _POSSIBLE

    def shrink(self, adopters: dict[int, int], boundary: int) -> str:
        """From `boundary` on: rank that is absent -> who takes its batches. Returns why not, or ""."""
        self._runtime.absent, self.adopted = sorted(adopters), None
        try:
            for rank, adopter in adopters.items():
                if adopter == self._runtime.rank:
                    self.adopted = self._adopt(rank, boundary)
        except Exception as error:  # also of the script's own code
            return f"it cannot take another rank's batches on: {error}"
        return ""

    def _adopt(self, rank: int, boundary: int) -> _Adopted:
        """Opens the ward's loader where that was."""
        state, memory = self._runtime.state, self._memory
        ward = memory.keeper.wards.get(boundary) if memory.keeper and memory.ward == rank else None
        if ward is None or ward.letter.unusable or self.loader_of is None:
            raise StateError(f"nobody knows where the loader of rank {rank} was before step {boundary}")
        own = Rng.read(state.generators)
        try:
            (position,) = ward.letter.loaders.values()
            loader = adapt(self.loader_of(rank))
            loader.load_state_dict(position.value())
            return _Adopted(
                rank, Feed(loader), replace(Rng.unpack(ward.letter.rng), generators=own.generators)
            )
        finally:
            own.put_back()

    def of(self, batch: Any) -> Iterator[Any]:
        """See `Session.shares`."""
        state, adopted = self._runtime.state, self.adopted
        if adopted is not None:
            if self._runtime.micro and self._reduced:
                # Every rank brings the mean so far into the next sum, and this process is two of them.
                for parameter in (its for module in state.replicas for its in module.parameters()):
                    if parameter.grad is not None:
                        parameter.grad.mul_(2)
            own = Rng.read(state.generators)
            adopted.rng.put_back()
            with ExitStack() as unreduced:
                for module in state.replicas:
                    unreduced.enter_context(module.no_sync())
                yield adopted.next()
            adopted.rng = Rng.read(state.generators)
            own.put_back()
        yield batch
        self._reduced = all(module.require_forward_param_sync for module in state.replicas)
