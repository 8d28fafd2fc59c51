"""The process groups and the store of the next generation, kept beside those of the current one."""

from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any

import torch
from msgspec.structs import replace
from torch.distributed import Store, TCPStore

from gridagent import wire
from gridagent.common.host.open_files import make_room
from gridagent.train.collectives import nccl
from gridagent.train.collectives.group import GroupRegistry
from gridagent.train.collectives.inner import inner_group
from gridagent.train.collectives.keyed_store import KeyedStore
from gridagent.train.common import device, trace
from gridagent.train.common.set_variables import set_variables
from gridagent.train.handover.devices import DeviceConnection
from gridagent.train.handover.rendezvous import Rendezvous, connect_store, host_store
from gridagent.train.rank.runtime import Runtime
from gridagent.train.step.shrink import ShrunkGroup

#: Shares of the join's deadline: for building the groups once all members have arrived, and connecting NCCL.
_BUILD_SHARE, _CONNECT_SHARE = 1 / 2, 5 / 6


def make_room_for_handover(runtime: Runtime, coordinated: int) -> str:
    """Raise the limit on open files for the next generation. Return why it stays too low, or "".

    gloo connects to every peer in every group. Each of the `coordinated` members has a channel to this
    process, and a connection to its store.
    """
    peers = sum(len(group.ranks) for group in runtime.registry.groups())
    why = make_room(peers + 2 * coordinated)
    return why and f"the process of rank {runtime.rank} {why}"


class NextGeneration:
    """The generation that a handover prepares during training, and the groups it may roll back to."""

    def __init__(self, registry: GroupRegistry) -> None:
        self._registry = registry
        self._store: Any = None
        self._server: TCPStore | None = None
        self._inners: dict[str, Any] = {}
        self._before: dict[str, Any] = {}
        self._old_store: Any = None

    def host(self, secret: bytes) -> wire.ChairOffer:
        """Host the store, whose entries `secret` authenticates. Called on the coordinator."""
        self._server, offer = host_store()
        self._store = KeyedStore(self._server, secret)
        return replace(offer, keyed=True)

    def connect(self, offer: wire.ChairOffer, secret: bytes) -> None:
        """Connect to the coordinator's store. Raises `HandoverError`, `RuntimeError`."""
        self._store = KeyedStore(connect_store(offer), secret)

    def store(self, generation: int) -> Store:
        """Return the part of the store that belongs to a generation."""
        store: Store = self._store.within(f"epoch/{generation}")
        return store

    def build(
        self,
        rendezvous: Rendezvous,
        me: str,
        parties: Iterable[str],
        adopters: Mapping[int, int],
        join_deadline_s: float,
        training: Runtime | None = None,
    ) -> None:
        """Wait until all `parties` have arrived, and build the groups with them. Runs beside training.

        Args:
            rendezvous: Where the members of the next generation check in.
            me: This process's party id.
            parties: The party ids of all members of the next generation.
            adopters: Maps each rank that the generation goes without to the rank that does its work.
            join_deadline_s: The join's deadline. Building the groups and connecting NCCL each get a share.
            training: This process's runtime, if it holds a rank that trains meanwhile.
        """
        registry = self._registry
        store = rendezvous.store
        trace.info("waiting for the members of the next generation")
        rendezvous.check_in(me, parties)
        timeout = timedelta(seconds=_BUILD_SHARE * join_deadline_s)
        if adopters:
            (world,) = registry.groups()
            remaining = [rank for rank in world.ranks if rank not in adopters]
            indices = {rank: index for index, rank in enumerate(remaining)}
            places = {rank: indices[adopters.get(rank, rank)] for rank in world.ranks}
            trace.info("creating the world group without ranks %s", sorted(adopters))
            inner = inner_group(store, places[world.rank()], len(remaining), timeout, world.cuda_backend)
            self._inners = {world.key: ShrunkGroup(inner, places)}
        else:
            self._inners = registry.build(store, timeout)
        for group in registry.groups():
            self._inners[group.key].set_timeout(group.timeout)
        if device.current():
            DeviceConnection(registry, self._inners, training).run(
                rendezvous.abort_reason, _CONNECT_SHARE * join_deadline_s
            )
        trace.info("the groups of the next generation are connected")

    @property
    def world(self) -> Any:
        """The world group that `build` has made."""
        return self._inners[self._registry.groups()[0].key]

    def gather(self, generation: int, boundary: int, timeout_s: float) -> str:
        """Switch to the new groups and verify that all members are at the same (generation, S).

        Returns why that failed, "" if it did not. Runs in the training thread.
        """
        registry = self._registry
        self._before, self._old_store = registry.switch(self._inners, self._store)
        world = registry.groups()[0].inner
        world = world.survivors_group if isinstance(world, ShrunkGroup) else world
        local = torch.tensor([generation, boundary], dtype=torch.int64, device="cpu")
        gathered = [local.clone()]
        try:
            # Each member compares itself with the first. gloo's allgather takes a round for every rank.
            world.broadcast(gathered).wait(timedelta(seconds=timeout_s))
        except RuntimeError as error:
            trace.debug("the gather in generation %s failed", generation, exc_info=True)
            return f"gather in generation {generation}: {error}"
        if any(not torch.equal(other, local) for other in gathered):
            return f"gather in generation {generation}: members are at different steps"
        return ""

    def enter(self) -> list[Any]:
        """Make the new generation's store the job's, and release the old groups.

        Returns what must be kept alive during the generation: the store, and its server if we host it.
        """
        kept = [self._store, self._server]
        set_variables({"MASTER_ADDR": str(self._store.host), "MASTER_PORT": str(int(self._store.port))})
        self.forget()
        return kept

    def roll_back(self) -> None:
        """Switch back to the old groups."""
        if self._before:
            self._registry.switch(self._before, self._old_store)
        elif self._old_store is not None:  # the job was stalled, so there are no old groups
            self._registry.tolerate_failures().fail("the handover was rolled back")
        self.forget()

    def forget(self) -> None:
        """Drop the groups and stores that no generation uses. They close with their last reference."""
        live = [group.inner for group in self._registry.groups()]
        held = (*self._inners.values(), *self._before.values())
        nccl.abort_in_background([inner for inner in held if inner not in live])
        self._inners = {}
        self._before = {}
        self._store = self._server = self._old_store = None
