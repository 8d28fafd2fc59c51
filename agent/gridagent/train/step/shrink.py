"""Continue without a dead rank when no spare is left: the rank's buddy also computes its batches.

Ranks and world size are unchanged, so DDP divides by the same number, and the sum over fewer processes holds
the gradients of all batches: the global batch and the schedule stay the same. The order of summation changes,
so later losses differ in their last bits.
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
from gridagent.train.step.buddy import BuddyExchange

#: Collectives that need no slot for every rank.
_ALLOWED_COLLECTIVES = frozenset(("allreduce", "allreduce_coalesced", "barrier", "broadcast"))


class ShrunkGroup:
    """The world group's inner group, on the surviving ranks. `rank_map` maps each rank to one of them."""

    def __init__(self, survivors_group: Any, rank_map: dict[int, int]) -> None:
        self.survivors_group = survivors_group
        self._rank_map = rank_map

    def broadcast(self, tensors: Any, opts: Any) -> Any:
        options = dist.BroadcastOptions()
        options.rootRank, options.rootTensor = self._rank_map[opts.rootRank], opts.rootTensor
        return self.survivors_group.broadcast(tensors, options)

    def __getattr__(self, name: str) -> Any:
        if name in COLLECTIVES and name not in _ALLOWED_COLLECTIVES:
            raise GroupError(f"{name} needs every rank, and this job has shrunk: requeue it")
        return getattr(self.survivors_group, name)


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
    """The batches that this process computes: its own, and those of a dead rank that it adopted."""

    def __init__(self, runtime: Runtime, buddy_exchange: BuddyExchange) -> None:
        self.loader_of: Callable[[int], Any] | None = None
        self.adopted: _Adopted | None = None
        self._runtime, self._buddy_exchange = runtime, buddy_exchange
        self._reduced = False  #: the previous batch's gradients were all-reduced

    @property
    def possible(self) -> bool:
        """Whether this rank could continue in a shrunk job, judging by its script so far."""
        state, registry = self._runtime.state, CONTEXT.registry
        if self.loader_of is None or not state.replicas:
            return False
        return len(state.loaders) == registry.created == 1 and registry.methods <= _ALLOWED_COLLECTIVES

    def shrink(self, adopters: dict[int, int], boundary: int) -> str:
        """Shrink from `boundary` on; `adopters` maps absent ranks to adopters. Return why not, or ""."""
        self._runtime.absent, self.adopted = sorted(adopters), None
        try:
            for rank, adopter in adopters.items():
                if adopter == self._runtime.rank:
                    self.adopted = self._adopt(rank, boundary)
        except Exception as error:  # including those of the script's own code
            return f"cannot take over another rank's batches: {error}"
        return ""

    def _adopt(self, rank: int, boundary: int) -> _Adopted:
        """Open the dead peer's loader at its position at `boundary`."""
        state, buddy_exchange = self._runtime.state, self._buddy_exchange
        peer = (
            buddy_exchange.store.peer_states.get(boundary)
            if buddy_exchange.store and buddy_exchange.peer_rank == rank
            else None
        )
        if peer is None or peer.buddy_state.unusable or self.loader_of is None:
            raise StateError(f"the loader position of rank {rank} before step {boundary} is unknown")
        own = Rng.read(state.generators)
        try:
            (position,) = peer.buddy_state.loaders.values()
            loader = adapt(self.loader_of(rank))
            loader.load_state_dict(position.value())
            return _Adopted(
                rank, Feed(loader), replace(Rng.unpack(peer.buddy_state.rng), generators=own.generators)
            )
        finally:
            own.put_back()

    def batches(self, batch: Any) -> Iterator[Any]:
        """See `Session.shares`."""
        state, adopted = self._runtime.state, self.adopted
        if adopted is not None:
            if self._runtime.micro and self._reduced:
                # Each rank adds the mean so far to the next sum, and this process counts as two ranks.
                for parameter in (param for module in state.replicas for param in module.parameters()):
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
