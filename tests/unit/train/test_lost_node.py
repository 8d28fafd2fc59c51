"""Whichever node is lost, the others have a whole step of every rank, or none that could be taken for one."""

import asyncio
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from urllib.parse import parse_qsl, urlsplit

import msgspec
import pytest
import torch
import torch.distributed as dist

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.common.local import slot_memory
from gridagent.common.local.slot_memory import SendingCost
from gridagent.errors import OpFailed, Refused
from gridagent.node.ops import slot_parts, slot_sender
from gridagent.node.ops.slot_sender import SlotSender
from gridagent.node.ops.slot_store import JobUser, SlotStore
from gridagent.train.collectives.inner import inner_group
from gridagent.train.rank.inventory import StateEntry, StateError, digests
from gridagent.train.slots import slot_format
from gridagent.train.slots.sending import Sending
from gridagent.train.slots.slot_ring import SlotLayout, SlotRing
from gridagent.train.transport import splitting
from gridagent.wire.owner import Owner
from gridagent.wire.protection import SlotPart

SERIES = "ab" * 8
FROZEN = {"model/frozen", "model/frozen too"}
MIB = 1 << 20


def residents(step, model=0, moments=0, values=20_000):
    """Equal numbers give equal parameters, or moments. Only `model/bias` is small enough for a witness."""

    def entry(name, category, seed, count=values):
        data = torch.randn(count, generator=torch.Generator().manual_seed(seed))
        return StateEntry(name, category, data if name in FROZEN else data + step)

    names = ["model/a", "model/frozen", "model/b", "model/frozen too", "model/c"]
    return [
        entry("model/bias", "parameters", model, 3),
        *(entry(name, "parameters", 10 * model + at, values + at) for at, name in enumerate(names)),
        *(entry(f"adam/{at}/m", "optimizer", 500 + 10 * moments + at) for at in range(4)),
    ]


def splits_of(states, nodes):
    checksums = dict(enumerate(map(splitting.checksums, states)))
    found = (
        splitting.split_for_slots(state, rank, checksums, dict(enumerate(nodes)))
        for rank, state in enumerate(states)
    )
    return [
        splitting.with_witnesses(split, state, FROZEN) for split, state in zip(found, states, strict=True)
    ]


@pytest.mark.parametrize("seed", range(25))
def test_any_one_lost_node_leaves_every_entry_held(seed):
    chance = random.Random(seed)
    nodes = [node for node in range(1, chance.randint(3, 6)) for _ in range(chance.choice([1, 1, 2, 8, 17]))]
    kinds = [(chance.randrange(1 + seed % 2), chance.randrange(1 + seed % 5)) for _ in nodes]
    by_kind = {kind: residents(0, *kind, values=10) for kind in set(kinds)}
    splits = splits_of([by_kind[kind] for kind in kinds], nodes)
    for lost in set(nodes):
        gone = [
            {*split.elsewhere, *(split.doubled if node == lost else ())}
            for split, node in zip(splits, nodes, strict=True)
        ]
        for rank, split in enumerate(splits):
            for entry in by_kind[kinds[rank]]:
                at = splitting.CATEGORIES.index(entry.category)
                sharers = split.sharers.get(entry.category, [rank])
                assert len(sharers) <= splitting.SHARERS_MAX
                assert {kinds[other][at] for other in sharers} == {kinds[rank][at]}
                assert all(splits[other].sharers.get(entry.category, [rank]) == sharers for other in sharers)
                assert any(entry.name not in gone[other] for other in sharers)


@pytest.mark.parametrize(("node_count", "ranks_per_node"), [(2, 1), (3, 8), (2, 16), (5, 4), (17, 1)])
def test_replicas_on_several_nodes_hold_each_entry_twice_and_send_only_witnesses(node_count, ranks_per_node):
    nodes = [1 + rank // ranks_per_node for rank in range(node_count * ranks_per_node)]
    state = residents(0)
    splits = splits_of([state] * len(nodes), nodes)
    for split in splits:
        assert {entry.name for entry in state} - {*split.elsewhere, *split.doubled} == {"model/bias"}
        assert sum("adam/0/m" in splits[other].doubled for other in split.sharers["optimizer"]) == 2


@pytest.mark.parametrize("nodes", [[7, 7, 7], [0, 0, 0], [1, 0, 2]])
def test_on_one_node_or_without_room_each_entry_has_one_holder(nodes):
    state = residents(0)
    checksums = dict.fromkeys(range(3), splitting.checksums(state))
    for rank in range(3):
        found = splitting.split_for_slots(state, rank, checksums, dict(enumerate(nodes)))
        assert found == splitting.split(state, rank, checksums)


class Cable:
    """Takes a sender's requests to the buddy's store, as the agents' API does."""

    def __init__(self, sender, buddy):
        self.sender = sender
        self.buddy = buddy
        self.parts = []
        self.cuts_after_bytes = None

    def send(self, request):
        part = msgspec.convert(dict(parse_qsl(urlsplit(request.target).query)), SlotPart, strict=False)

        async def pieces():
            for piece in request.body():
                yield bytes(piece[: self.cuts_after_bytes])

        try:
            asyncio.run(self.buddy.copies.receive(self.sender, part, pieces()))
        except Refused as refusal:
            raise OSError(str(refusal)) from None
        self.parts.append(part)

    def close(self):
        """It has no connection."""


class Job:
    """The slots of a job's ranks, and the stores and senders of their nodes."""

    def __init__(self, nodes, kinds, sent_steps=1, values=20_000):
        self.nodes = nodes
        self.kinds = kinds
        self.values = values
        self.step = 0
        self.stores = {node: SlotStore() for node in nodes}
        self.buddies = {node: node % len(self.stores) + 1 for node in nodes}
        self.rings, self.senders, self.cables, self.sendings = [], [], [], []
        states = [self.state(rank, 0)[:-1] for rank in range(len(nodes))]
        for rank, split in enumerate(splits_of(states, nodes)):
            self._add_rank(rank, states[rank], split)
            self.sendings[rank].follow_agreement(sent_steps, 1)

    def _add_rank(self, rank, state, split):
        node = self.nodes[rank]
        layout = SlotLayout(wire.Snapshot(SERIES, rank, 0, 0), state, [], split, FROZEN, {})
        first = wire.Snapshot(SERIES, rank, 0, 0, bytes=layout.size_bytes)
        with self.stores[node].create(first, JobUser("llm", "default", None), f"s{rank}") as file:
            ring = SlotRing(layout, file)
        ring.fill_common([entry.data for entry in state])
        sending = Sending()
        sending.set_node(f"n{node}")
        sending.attach(ring.header, layout)
        cable = Cable(f"n{node}", self.stores[self.buddies[node]])
        sender = SlotSender(self.stores[node], SERIES, rank, lambda _: cable)
        sender.buddy = wire.Holder(f"n{self.buddies[node]}", "")
        self.rings.append(ring)
        self.sendings.append(sending)
        self.cables.append(cable)
        self.senders.append(sender)

    def state(self, rank, step):
        own = StateEntry("loader", "other", f"rank {rank} step {step}".encode())
        return [*residents(step, *self.kinds[rank], self.values), own]

    def write(self):
        self.step += 1
        for rank, ring in enumerate(self.rings):
            *tensors, own = self.state(rank, self.step)
            ring.write(
                0, self.step, [one.data for one in tensors], [own], overlaps=False, is_sound=lambda: True
            )

    def train(self, steps):
        for _ in range(steps):
            self.write()
            for sender in self.senders:
                sender.look()

    def offered(self, rank, lost):
        """Return, by step, the store and the slot that a recovery would take."""
        node = self.nodes[rank]
        store = self.stores[self.buddies[node] if node == lost else node]
        sender = f"n{node}" if node == lost else ""
        return {
            one.step: (store, one) for one in store.listed(SERIES) if (one.rank, one.sender) == (rank, sender)
        }

    def whole_steps(self, lost):
        return sorted(set.intersection(*(set(self.offered(rank, lost)) for rank in range(len(self.nodes)))))

    def recovered(self, lost, step):
        """Return the digests of each rank's state, as the ranks put it together."""
        count = len(self.nodes)
        meeting, ended = dist.HashStore(), threading.Barrier(count)
        parts = [loaded(*self.offered(rank, lost)[step]) for rank in range(count)]

        def run(rank):
            world = inner_group(meeting, rank, count, timedelta(seconds=60))
            try:
                return digests(list(splitting.put_together(*parts[rank], world, b"secret", 60).values()))
            finally:
                ended.wait()

        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(run, range(count)))

    def expected(self, step):
        return [digests(self.state(rank, step)) for rank in range(len(self.nodes))]


def loaded(store, slot):
    store.wanted.put(slot, store.as_file(slot))
    store.wanted.hand_over(slot, None)
    with store.wanted.take(slot, None) as file:
        return slot_format.read(file, slot, MemoryClaim(0, ""))


@pytest.fixture
def make_job():
    made = []
    yield lambda *args, **more: made.append(Job(*args, **more)) or made[-1]
    for ring in (ring for job in made for ring in job.rings):
        ring.close()


REPLICATED, SHARDED = [(0, 0), (0, 0)], [(0, 0), (1, 1)]
LAYOUTS = {
    "ddp": ([1, 2], REPLICATED),
    "ddp on uneven nodes": ([1, 1, 2, 3], [(0, 0)] * 4),
    "fsdp": ([1, 2], SHARDED),
    "hsdp": ([1, 1, 2, 2], SHARDED * 2),
    "replicas within a node": ([1, 1, 2, 2], sorted(SHARDED * 2)),
    "zero": ([1, 2, 3], [(0, 0), (0, 1), (0, 2)]),
}


@pytest.mark.parametrize(("sent_steps", "steps"), [(1, [13, 14, 15]), (6, [6, 12])])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_lost_nodes_ranks_get_their_state_back_bit_for_bit(make_job, layout, sent_steps, steps):
    job = make_job(*LAYOUTS[layout], sent_steps)
    job.train(15)
    for lost in set(job.nodes):
        assert job.whole_steps(lost) == steps
        assert job.recovered(lost, steps[-1]) == job.expected(steps[-1])
    assert {sender.sent_steps for sender in job.senders} == {sent_steps}


def test_replicas_send_only_their_records_and_shards_their_frozen_weights_once(make_job):
    replicated, sharded = make_job([1, 2], REPLICATED), make_job([1, 2], SHARDED)
    for job in (replicated, sharded):
        job.train(4)
        assert [part.step for part in job.cables[0].parts] == [0, 1, 2, 3, 4]
    assert max(part.bytes for part in replicated.cables[0].parts) < 4000
    assert [part.bytes // 80_000 for part in sharded.cables[0].parts] == [2, 7, 7, 7, 7]


def test_a_lost_replica_that_had_drifted_is_noticed(make_job):
    job = make_job([1, 2], REPLICATED)
    job.kinds = [(0, 0), (1, 0)]
    job.train(1)
    with pytest.raises(StateError, match="the replicas differed in model/bias"):
        job.recovered(2, 1)


@pytest.mark.parametrize("sent_steps", [1, 2])
def test_a_slot_that_is_overwritten_while_the_agent_reads_it_goes_nowhere(make_job, monkeypatch, sent_steps):
    job = make_job([1, 2], SHARDED, sent_steps)
    job.train(3)
    job.write()
    copied = slot_parts.Extent.copied

    def copy_too_slowly(extent, claim):
        for _ in range(slot_memory.SLOT_COUNT):
            job.write()
        return copied(extent, claim)

    monkeypatch.setattr(slot_parts.Extent, "copied", copy_too_slowly)
    job.senders[0].look()
    assert 4 not in job.offered(0, lost=1) | job.offered(0, lost=2)
    assert job.senders[0].sent_steps == 0


def test_a_copy_that_breaks_off_is_not_kept_and_later_ones_arrive(make_job, monkeypatch):
    monkeypatch.setattr(slot_sender, "_RETRY_S_MIN", 0.0)
    job = make_job([1, 2], SHARDED)
    job.train(1)
    job.cables[0].cuts_after_bytes = 100
    job.train(1)
    assert (list(job.offered(0, lost=1)), job.senders[0].sent_steps) == ([1], 0)
    job.cables[0].cuts_after_bytes = None
    job.train(1)
    assert job.recovered(1, 3) == job.expected(3)
    assert job.senders[0].sent_steps == 1


def test_a_node_that_may_not_send_still_keeps_the_steps_that_the_others_send(make_job):
    job = make_job([1, 2], SHARDED, 5)
    job.senders[0].buddy = None
    job.train(9)
    assert (job.whole_steps(lost=1), job.whole_steps(lost=2)) == ([], [5])
    assert (job.cables[0].parts, job.senders[0].sent_steps) == ([], 0)


@pytest.mark.parametrize("how", ["cleared", "closed", "freed", "no longer sent", "another buddy"])
def test_copies_go_with_the_slots_that_they_are_of(make_job, how):
    job = make_job([1, 2], SHARDED, 2)
    job.train(7)
    assert list(job.offered(0, lost=1)) == [2, 4, 6]
    {
        "cleared": job.rings[0].clear,
        "closed": job.rings[0].close,
        "freed": lambda: job.stores[1].free(SERIES),
        "no longer sent": lambda: job.sendings[0].follow_agreement(0, 1),
        "another buddy": lambda: setattr(job.senders[0], "buddy", None),
    }[how]()
    if how in ("cleared", "closed"):
        assert not job.offered(0, lost=2), "also before the sender has noticed"
    assert job.senders[0].look() == (how != "freed")
    assert not job.offered(0, lost=1)
    assert job.senders[0].sent_steps == 0


def test_large_copies_stay_within_their_share_of_memory_and_are_given_back(make_job, monkeypatch):
    job = make_job([1, 2], SHARDED, 2, values=MIB // 4)
    store = job.stores[1]
    job.train(8)
    assert job.whole_steps(lost=2) == [6, 8]
    assert store.room.used_bytes // MIB == 2 + 4 * 7
    store.keep_only(wire.Snapshot(SERIES, 0, 0, 8))
    assert store.room.used_bytes // MIB == 2 + 2 * 7
    monkeypatch.setattr(slot_parts, "limit_and_free_bytes", lambda: (80 * MIB, 80 * MIB))
    job.train(2)
    assert store.room.used_bytes <= 20 * MIB
    assert [sender.sent_steps for sender in job.senders] == [0, 0]
    monkeypatch.undo()
    store.give_back_copies()
    job.train(2)
    assert store.room.used_bytes == 0
    assert [slot.step for slot in store.listed(SERIES)] == [10, 11, 12]


@pytest.mark.parametrize(
    ("epoch", "state", "stays"),
    [(0, "training", True), (0, "standing", True), (1, "training", False), (0, "lost", False)],
)
def test_copies_are_freed_once_their_generation_has_ended(make_job, epoch, state, stays):
    job = make_job([1, 2], REPLICATED)
    job.train(1)
    protection = wire.Protection(replication=wire.Replication(SERIES, wire.Cadence(9)))
    rank = wire.RankStatus("llm", 1, 2, "s1", 1, epoch, 5, True, state, protection=protection)
    for now_s in (0, 59, 61):
        job.stores[2].drop_left([rank], now_s)
        assert bool(job.offered(0, lost=1)) == (stays or now_s < 60)
    assert bool(job.stores[2].room.used_bytes) == stays


def test_a_fetched_slot_has_no_name_and_goes_once_to_the_user_whom_the_operator_has_named(make_job):
    job = make_job([1, 2], REPLICATED)
    job.train(1)
    store, slot = job.offered(0, lost=1)[1]
    ann, bob = Owner(1000, 1000), Owner(1001, 1001)
    store.wanted.put(slot, store.as_file(slot))
    with pytest.raises(OpFailed):
        store.wanted.take(slot, ann)
    store.wanted.hand_over(slot, ann)
    with pytest.raises(OpFailed):
        store.wanted.take(slot, bob)
    with store.wanted.take(slot, ann) as file:
        found = os.fstat(file.fileno())
        assert (found.st_nlink, found.st_mode & 0o777, found.st_size) == (0, 0o600, slot.bytes)
    with pytest.raises(OpFailed):
        store.wanted.take(slot, ann)


@pytest.mark.parametrize(
    ("kinds", "cost", "has_idle_core", "steps"),
    [
        (REPLICATED, SendingCost(0.05, 0.02), False, 1),
        (REPLICATED, SendingCost(2.5, 0.02), True, 3),  # a slow link
        (SHARDED, SendingCost(0.0, 0.0), False, 1),  # to measure it
        (SHARDED, SendingCost(0.45, 0.0305), True, 5),
        (SHARDED, SendingCost(0.45, 0.0305), False, 31),
        (SHARDED, SendingCost(20.0, 0.03), True, 0),  # snapshots are sooner
    ],
)
def test_the_budget_and_the_link_choose_the_steps_between_sent_slots(
    make_job, kinds, cost, has_idle_core, steps
):
    job = make_job([1, 2], kinds, values=MIB // 4)
    slot_memory.tell_sending_cost(job.stores[1].of_rank(SERIES, 0).descriptor, cost)
    sending = job.sendings[0]
    assert sending.wanted_steps(0.003, 1.0, 100, has_idle_core=has_idle_core) == steps
    sending.follow_agreement(steps, 4)
    assert job.rings[0].header.order.steps in range(0, steps + 4, 4)[-1:]
    sending.set_node("")
    assert sending.wanted_steps(0.003, 1.0, 100, has_idle_core=has_idle_core) == sending.node_number == 0
