"""After a notice: when a checkpoint is written from slots, of which step, by whom, and how it is checked."""

import concurrent.futures
import mmap
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from msgspec.structs import replace
from torch import nn

from gridagent import wire
from gridagent.common.local.slot_memory import HEADER_BYTES, Header, Slot
from gridagent.errors import OpFailed
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.ops.slot_claims import SlotClaims
from gridagent.node.ops.slot_store import JobUser, SlotStore
from gridagent.train.checkpoint.from_snapshot import SnapshotPlacement
from gridagent.train.checkpoint.loading import LoadedState
from gridagent.train.checkpoint.reader import ChunkReader
from gridagent.train.checkpoint.shards import digest_of, hashes_of
from gridagent.train.preemption.boundary import StoreAgreement
from gridagent.train.preemption.slot_checkpoint import Boundary, common_steps, wait_for_boundary_s
from gridagent.train.rank.inventory import RankState, entry_bytes
from gridagent.train.state.hashes import hash_of
from gridagent.train.transport import partial
from gridagent.wire.preemption import Preemption
from gridagent.wire.protection import SLOT

SERIES = "ab" * 8
ORDER = wire.Checkpointing(SERIES, "default", "0" * 64, wire.Schedule())


@pytest.mark.parametrize(
    ("grace_s", "write_s", "boundary_s", "wait_s"),
    [
        (30, 1, 2, 5),  # a quick write is in nobody's way
        (30, 1, 600, 5),
        (6, 1, 600, 1),
        (30, 15, 10, 10),  # only one write fits, and the boundary's is the better
        (30, 15, 20, 0),
        (30, 100, 20, 20),  # the grace period is longer than assumed, or all is lost anyway
    ],
)
def test_the_boundary_has_the_first_choice_while_it_fits(grace_s, write_s, boundary_s, wait_s):
    assert wait_for_boundary_s(grace_s, write_s, boundary_s) == wait_s


@pytest.mark.parametrize(
    ("steps_by_rank", "last", "found"),
    [
        ({0: [7, 8, 9], 1: [6, 7, 8]}, Boundary(9), {7, 8}),
        ({0: [7, 8, 9], 1: []}, Boundary(9), set()),
        ({0: [7, 8, 9], 1: [7, 8, 9]}, Boundary(8), {7, 8}),  # the boundary may get a checkpoint of its own
        ({0: [7, 8, 9]}, Boundary(9, (1, 8)), {9}),
        ({0: [7, 8, 9]}, Boundary(9, (0, 50)), {7, 8, 9}),  # that one was rolled back
        ({}, Boundary(9), set()),
    ],
)
def test_all_ranks_need_the_step_and_no_checkpoint_may_have_it(steps_by_rank, last, found):
    assert common_steps(steps_by_rank, 1, last) == found


def test_a_rank_answers_for_its_dead_neighbour_also_if_that_is_the_first():
    store = dist.HashStore()

    def agree(rank, node, value):
        return StoreAgreement(store, "slots", rank, range(4), node).greatest("step", value, lambda: True)

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        assert list(pool.map(agree, (1, 2), ([0, 1], [2, 3]), (-9, -8))) == [-8, -8]


def test_the_agent_hands_each_slot_of_the_present_generation_out_once_and_only_after_a_notice():
    store, user = SlotStore(), JobUser("llm", "default", None)
    for rank, generation in enumerate((1, 1, 0, 1)):
        with store.create(wire.Snapshot(SERIES, rank, 0, 0, bytes=2 * HEADER_BYTES), user, "") as file:
            file.write(bytes(2 * HEADER_BYTES))
            Header(memoryview(mmap.mmap(file.fileno(), 0))).commit(0, Slot(7, generation, HEADER_BYTES, 8))
    notice = wire.Protection(level="checkpoint", saving=wire.Saving(ORDER), preemption=Preemption("", 0.0))
    here = [SimpleNamespace(job="llm", rank=rank, epoch=1, protection=notice) for rank in range(3)]
    claims = SlotClaims(store, SimpleNamespace(allows=lambda *_: True), lambda: here)

    def ask(kind, protection=notice, guest=None, series=SERIES):
        session = SimpleNamespace(job="llm", epoch=1, owner=None, guest=guest, protection=protection)
        args = wire.plain(wire.Snapshot(series, 1, 1, 7, SLOT))
        return claims.answer(session, wire.Ask(id=0, kind=kind, args=args))

    assert dict(ask("job_slots")["steps"]) == {0: [7], 1: [7], 2: []}
    for refused in ({"protection": replace(notice, preemption=None)}, {"guest": 1000}, {"series": "cd" * 8}):
        with pytest.raises(OpFailed):
            ask("claim_slot", **refused)
    with ask("claim_slot") as file:
        assert not file.writable()
    assert ask("claim_slot") is None


def replica():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4).requires_grad_(False))
    return model, RankState({"model": model})


def reader_of(states):
    """Return the checkpoint of two slots. Each has one weight, and both have the biases."""
    manifests, contents = [], []
    for rank, state in enumerate(states):
        shard = wire.Shard("llm", ORDER, 0, 7, rank, 2, 0.0, is_from_slot=True)
        placement = SnapshotPlacement(state, shard, {"parameters": [0, 1]}, {"model/1.weight"})
        items, content = [], b""
        for entry in partial.saved_inventory(state):
            if entry.name != f"model/{1 - rank}.weight":
                raw = entry_bytes(entry)
                digest = digest_of(hashes_of(raw, "sha256"))
                items.append(replace(placement.place(entry)[0], at=len(content), digest=digest))
                content += bytes(raw)
        chunk = wire.Chunk("transient", 0, len(content), hash_of(content, "sha256"))
        manifests.append(wire.Manifest(shard, items, [chunk]))
        contents.append(content)
    return ChunkReader(manifests, lambda rank, _: contents[rank])


def test_replicas_that_differ_in_what_both_slots_have_are_refused():
    (_, one), (model, other) = replica(), replica()
    model[0].bias.data[0] += 1
    with pytest.raises(CheckpointError, match=r"the replicas differed in model/0\.bias"):
        reader_of([one, other])


def test_the_stripes_add_up_and_a_probe_that_writes_what_the_slots_left_out_refuses_them():
    (saved, one), (_, other), (model, state) = replica(), replica(), replica()
    for parameter in model.parameters():
        parameter.data.zero_()
    loaded = LoadedState(reader_of([one, other]), state, 0, 2)
    loaded.install(lambda: None)
    assert all(map(torch.equal, model.parameters(), saved.parameters()))
    loaded.before_probe()
    model[0].weight.data += 1
    loaded.after_probe()
    model[1].weight.data[0, 0] += 1
    with pytest.raises(CheckpointError, match="in a way that slots miss"):
        loaded.after_probe()
