"""Continue without dead ranks when no spare is left: other ranks adopt their shares of each step's batches.

Ranks and world size are unchanged, so DDP divides by the same number, and the sum over fewer processes holds
the gradients of all batches: the global batch and the schedule stay the same. The order of summation changes,
so later losses differ in their last bits.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, NamedTuple, cast

import msgspec
import torch
import torch.distributed as dist

from gridagent import wire
from gridagent.train.collectives.group import COLLECTIVES, GroupError, GroupRegistry
from gridagent.train.data.feeds import Feed, Feeds
from gridagent.train.data.trail import FetchLog, Move
from gridagent.train.loaders.adapters import ReplayedLoader, copy_epochs, reads_same_shard
from gridagent.train.rank.exit import requeue
from gridagent.train.rank.inventory import (
    RankState,
    StateEntry,
    StateError,
    received_tree,
    rng_entries_of,
    tree_entries,
    variable_entries,
)
from gridagent.train.rank.runtime import Runtime
from gridagent.train.rank.saved_objects import Packed, packed_entries, read_loaders
from gridagent.train.state.packing import memory_of
from gridagent.train.state.rng import Rng
from gridagent.train.state.shares import SHARES, Share, pack_shares, unpack_shares

_log = logging.getLogger("gridagent.train")
#: Collectives that need no slot for every rank.
_ALLOWED_COLLECTIVES = frozenset(("allreduce", "allreduce_coalesced", "barrier", "broadcast"))


class StoredStates(NamedTuple):
    """The slots or snapshots that a process has loaded for a handover, if it goes back to them."""

    own: dict[str, StateEntry] | None = None
    dead: dict[str, StateEntry] | None = None  #: of the rank that it `adopts`


class ShrunkGroup:
    """Stands in for the world group's inner group in a job that has shrunk.

    Args:
        survivors_group: A process group of the surviving ranks.
        rank_map: Maps each rank of the job to the index, in that group, of the process that does its work.
    """

    def __init__(self, survivors_group: Any, rank_map: dict[int, int]) -> None:
        self.survivors_group = survivors_group
        self._rank_map = rank_map

    def broadcast(self, tensors: Any, opts: Any) -> Any:
        options = dist.BroadcastOptions()
        options.rootRank = self._rank_map[opts.rootRank]
        options.rootTensor = opts.rootTensor
        return self.survivors_group.broadcast(tensors, options)

    def __getattr__(self, name: str) -> Any:
        if name in COLLECTIVES and name not in _ALLOWED_COLLECTIVES:
            raise GroupError(f"{name} needs every rank, and this job has shrunk: requeue it")
        return getattr(self.survivors_group, name)


def adopters_in(members: Sequence[wire.Member]) -> dict[int, int]:
    """Map each rank that the next generation goes without to the rank that computes its share."""
    return {rank: member.rank for member in members if member.role != "source" for rank in member.shares}


def share_entries(state: RankState, rank: int) -> list[StateEntry]:
    """Return an adopted rank's whole state at this boundary: ours, with its loader and random states."""
    share = state.shares.ended[rank]
    (name,) = state.loaders
    ours = [e for e in state.inventory(loaders=False) if e.category != "rng" and e.name != SHARES]
    loader = tree_entries(name, "other", _position(share).value())
    snapshot = state.variables.capture(whole=True)
    ours += variable_entries(state.variables.send(snapshot, changes_only=True), snapshot.large)
    return [*ours, *loader, *rng_entries_of(Rng.unpack(share.rng))]


def _shares_in(entries: Mapping[str, StateEntry]) -> dict[int, Share]:
    return unpack_shares(entries[SHARES].data if SHARES in entries else None)


def _rng_in(entries: dict[str, StateEntry]) -> Rng:
    """Return the random states of which `rng_entries_of` has made some of these entries."""
    tensors = {
        name: entry.data
        for name, entry in entries.items()
        if entry.category == "rng" and isinstance(entry.data, torch.Tensor)
    }
    numpy = received_tree("rng/numpy", entries) if "rng/numpy" in entries else None
    return Rng({}, tensors, received_tree("rng/python", entries), numpy)


def _position(share: Share) -> Packed:
    return msgspec.msgpack.decode(share.position, type=Packed)


class _Reader:
    """Reads batches from an absent rank's loader. Every method changes the random states."""

    def __init__(self, loader: Any, registry: GroupRegistry) -> None:
        feeds = Feeds(RankState({"loader": loader}), registry)
        self._feed: Feed = feeds.open(loader)
        self._at = b""  #: the loader's packed position; empty if it is unknown
        self._batch: Any = None
        if not isinstance(self._feed.loader, ReplayedLoader):
            with suppress(StopIteration):
                self._feed.next()
            feeds.rehearse_now()  # finds out how to reopen it without a trace in the random states

    def seek(self, share: Share) -> None:
        if self._at != share.position:
            self._at = b""
            loader = self._feed.loader
            loader.load_state_dict(_position(share).value())
            self._feed.reopen()
            self._at = share.position
            if isinstance(loader, ReplayedLoader) and loader.differs:
                _log.warning("the loader of an absent rank: %s", loader.differs)

    def follow(self, moves: Sequence[Move], own_loader: Any) -> Any:
        """Do what the script did with its own loader, and return the last batch."""
        self._at = b""
        for move in moves:
            if move == "restart":
                self._restart(own_loader)
                continue
            try:
                self._batch = self._feed.next()
            except StopIteration:
                self._restart(own_loader)
                self._batch = self._feed.next()
        return self._batch

    def _restart(self, own_loader: Any) -> None:
        copy_epochs(own_loader, self._feed.loader)  # the script calls set_epoch only on its own
        self._feed.reopen()

    def tell(self) -> bytes:
        self._at = msgspec.msgpack.encode(read_loaders({"loader": self._feed.loader})["loader"])
        return self._at


class Shares:
    """Provides the batches that this process computes: its own, and those of the ranks that it adopted.

    A *share* is an absent rank's loader position and random states. A handover changes the shares in two
    steps: `prepare` before the new generation runs, and `enter` as it starts. Both run in the training
    thread, as do `batches` and `check_step`.

    Args:
        runtime: The state that the session's parts share.
        trail: Records what the script did with its own loader, to be repeated with the adopted ones.
    """

    def __init__(self, runtime: Runtime, trail: FetchLog) -> None:
        self.loader_of: Callable[[int], Any] | None = None
        self._runtime = runtime
        self._held = runtime.state.shares
        self._trail = trail
        self._bypassed = False  #: in some step, only part of the batches went through `batches`
        self._prepared: dict[int, Share] = {}
        self._readers: dict[int, _Reader] = {}
        self._reduced = False  #: the previous batch's gradients were all-reduced

    @property
    def possible(self) -> bool:
        """Whether this rank could continue in a shrunk job, judging by its script so far."""
        state = self._runtime.state
        registry = self._runtime.registry
        if self.loader_of is None or self._bypassed or not state.replicas:
            return False
        return len(state.loaders) == registry.created == 1 and registry.methods <= _ALLOWED_COLLECTIVES

    @property
    def ranks(self) -> list[int]:
        """The absent ranks whose batches this process computes."""
        return sorted(self._held.ended)

    @property
    def since_epoch(self) -> int:
        """The generation in which this rank last adopted an absent rank's share."""
        return max((share.since_epoch for share in self._held.ended.values()), default=0)

    def positions(self, rank: int) -> dict[str, Packed]:
        """Return an adopted rank's loader position at the last boundary. Safe in any thread."""
        return dict.fromkeys(self._runtime.state.loaders, _position(self._held.ended[rank]))

    def state_of(self, rank: int) -> tuple[list[StateEntry], Callable[[], list[StateEntry]]]:
        """Return an adopted rank's state at this boundary, for `transfer.send_state`."""
        entries = share_entries(self._runtime.state, rank)
        return entries, lambda: [entry for entry in entries if entry.category == "rng"]

    def prepare(
        self, members: Sequence[wire.Member], stored: StoredStates, generation: int, timeout_s: float
    ) -> str:
        """Get the shares of the next generation, whose groups are in place. Return why that failed, or "".

        Nothing changes before `enter`, so a handover that rolls back has nothing to undo.
        """
        adopters = adopters_in(members)
        own_rank = self._runtime.rank
        try:
            found = dict(self._held.ended) if stored.own is None else _shares_in(stored.own)
            for reader in (member for member in members if member.adopts >= 0):
                left: dict[int, Share] = {}
                if reader.rank == own_rank and stored.dead is not None:
                    left = self._left_by(reader.adopts, stored.dead, generation)
                found |= unpack_shares(_broadcast(pack_shares(left), reader.rank, timeout_s))
            wanted = {rank for rank, adopter in adopters.items() if adopter == own_rank}
            if lacking := wanted - found.keys():
                raise StateError(f"the loader position of rank {min(lacking)} is unknown")
            self._prepared = {rank: found[rank] for rank in wanted}
            for rank in wanted - self._readers.keys():
                with self._as_rank(rank, found[rank]):
                    pass  # an error of the script's loader must show before the commit
        except Exception as error:  # including those of the script's own code
            return f"cannot take over another rank's batches: {error}"
        return ""

    def enter(self, members: Sequence[wire.Member]) -> None:
        """Switch to the prepared shares, as the next generation starts."""
        self._runtime.absent = sorted(adopters_in(members))
        self._held.settle(self._prepared)
        self._readers = {rank: reader for rank, reader in self._readers.items() if rank in self._prepared}

    def _left_by(self, rank: int, entries: dict[str, StateEntry], generation: int) -> dict[int, Share]:
        """Return a dead rank's own share, and those that it had adopted, from its stored state."""
        (name,) = self._runtime.state.loaders
        position = packed_entries(tree_entries(name, "other", received_tree(name, entries)))
        shares = _shares_in(entries) | {
            rank: Share(msgspec.msgpack.encode(position), _rng_in(entries).pack())
        }
        return {absent: Share(share.position, share.rng, generation) for absent, share in shares.items()}

    def _new_reader(self, rank: int, loader: Any) -> _Reader:
        runtime = self._runtime
        if any(reads_same_shard(own, loader, runtime.world_size) for own in runtime.state.loaders.values()):
            raise StateError(
                f"the loader that session.shares() made for rank {rank} reads the samples of rank"
                f" {runtime.rank}. Recover with a spare; in the script, make a new loader and pass the rank"
                " to its sampler"
            )
        return _Reader(loader, self._runtime.registry)

    @contextmanager
    def _as_rank(self, rank: int, share: Share) -> Iterator[_Reader]:
        """Temporarily take on an absent rank's random states, and yield its loader at its position."""
        if self.loader_of is None:
            raise StateError("the script has not called session.shares()")
        own = Rng.read(self._runtime.state.generators)
        try:
            reader = self._readers.get(rank) or self._new_reader(rank, self.loader_of(rank))
            reader.seek(share)
            self._readers[rank] = reader
            replace(Rng.unpack(share.rng), generators=own.generators).put_back()
            yield reader
        except Exception:  # not GeneratorExit: by then the rank may have gone back
            own.put_back()
            raise
        own.put_back()

    def check_step(self) -> None:
        """Check at the end of a step that all its batches went through `Session.shares`.

        If one did not, absent ranks would lose batches. A job that has shrunk is then requeued, and any other
        job can no longer shrink.
        """
        if self.loader_of is None or not self._trail.has_batch:
            return
        self._bypassed = True
        if self._held.ended:
            requeue(
                self._runtime,
                f"a batch of step {self._runtime.step} did not go through session.shares(), so that of rank"
                f" {self.ranks[0]} is missing: call it for each batch, or skip the batch before the attempt",
            )

    def batches(self, batch: Any) -> Iterator[Any]:
        """See `Session.shares`."""
        state = self._runtime.state
        shares = self._held.now
        if shares and self._runtime.micro and self._reduced:
            # Each rank adds the mean so far to the next sum, and this process counts as several ranks.
            for parameter in (param for module in state.replicas for param in module.parameters()):
                if parameter.grad is not None:
                    parameter.grad.mul_(1 + len(shares))
        moves = self._trail.follow()
        for rank, share in sorted(shares.items()):
            with self._as_rank(rank, share) as reader, ExitStack() as unreduced:
                for module in state.replicas:
                    unreduced.enter_context(module.no_sync())
                yield reader.follow(moves, *state.loaders.values())
                # First, because reading a position may draw random numbers.
                rng = Rng.read(state.generators).pack()
                self._held.advanced[rank] = Share(reader.tell(), rng, share.since_epoch)
        yield batch
        self._reduced = all(module.require_forward_param_sync for module in state.replicas)


def _broadcast(data: bytes, root: int, timeout_s: float) -> bytes:
    """Return the `data` of rank `root` on all ranks. Raises `RuntimeError`."""
    world = cast(Any, dist.group.WORLD).inner
    options = dist.BroadcastOptions()
    options.rootRank = root
    size = torch.tensor([len(data)], device="cpu")
    world.broadcast([size], options).wait(timedelta(seconds=timeout_s))
    content = torch.empty(int(size), dtype=torch.uint8, device="cpu")
    if dist.get_rank() == root:
        memory_of(content)[:] = data
    world.broadcast([content], options).wait(timedelta(seconds=timeout_s))
    return bytes(memory_of(content))
