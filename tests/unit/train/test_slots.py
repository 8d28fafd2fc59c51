"""A slot holds exactly what a snapshot of its step would, or there is no such slot."""

import gzip
import io
import math
import os
import random
import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.common.local import slot_memory
from gridagent.errors import OpFailed
from gridagent.node.checkpoint.rpc import CheckpointError
from gridagent.node.ops.slot_store import JobUser, SlotStore
from gridagent.train.checkpoint.from_slots import LoadedSlots
from gridagent.train.common.costs import CostMeter
from gridagent.train.rank.inventory import FINGERPRINT, VARIABLES, RankState, StateError, digests
from gridagent.train.rank.written_files import WrittenFiles
from gridagent.train.slots import slot_format, slot_ring, taking
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.taking import Slots
from gridagent.train.transport import partial
from gridagent.train.transport.splitting import Split

SERIES = "ab" * 8
USER = JobUser("llm", "default", None)


class CountingSgd(torch.optim.SGD):
    """Keeps a plain number beside each parameter's tensors, as older optimizers do."""

    def step(self, closure=None):
        super().step()
        for own in self.state.values():
            own["count"] = own.get("count", 0) + 1


OPTIMIZERS = {
    "adamw": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
    "tensor lr": lambda parameters: torch.optim.Adam(parameters, lr=torch.tensor(0.01)),
    "counting": lambda parameters: CountingSgd(parameters, lr=0.01, momentum=0.9),
    "stateless": lambda parameters: torch.optim.SGD(parameters, lr=0.01),
}


class Rank:
    """A rank's training and its slots, with the agent's store in the same process."""

    def __init__(self, optimizer="adamw", width=8):
        torch.manual_seed(0)
        self.model = nn.Sequential(
            nn.Linear(8, width), nn.BatchNorm1d(width), nn.Dropout(), nn.Linear(width, 8)
        )
        self.model.append(nn.Linear(8, 8).requires_grad_(False))
        self.optimizer = OPTIMIZERS[optimizer]([one for one in self.model.parameters() if one.requires_grad])
        self.script = SimpleNamespace(seen=0, average=torch.zeros(5000), history=[])
        self.state = RankState({"model": self.model, "optimizer": self.optimizer, "script": self.script})
        self.store = SlotStore()
        self.runtime = SimpleNamespace(
            state=self.state, rank=0, step=0, generation=0, send_hello=lambda: None
        )
        self.runtime.agent = SimpleNamespace(request=self._answer, connections=1)
        self.runtime.registry = SimpleNamespace(failures=None)
        self.runtime.written_files = WrittenFiles()
        self.slots = Slots(self.runtime, CostMeter(lambda: None), Overlap(self.state))
        self.slots.follow_agreement(1)
        self.expected = {}
        self.seen = {}
        self.step()
        self.snapshot()

    def _answer(self, kind, args, _timeout_s):
        if kind == "left_slots":
            return self.store.open_left(wire.Snapshot(**args), USER, is_own=True)
        return self.store.create(wire.Snapshot(**args), USER, "session")

    def step(self, change=lambda: None):
        self.model(torch.randn(4, 8)).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.script.seen += random.randrange(9)
        change()
        self.runtime.step += 1
        self.state.variables.step_ended(looks=False)
        self.slots.step_ended()
        self.seen[self.runtime.step] = self.script.seen
        self.expected[self.runtime.step] = digests(partial.live_inventory(self.state))

    def snapshot(self):
        self.slots.suspend()
        self.state.variables.find_all_changes()
        taken = wire.Snapshot(SERIES, 0, 0, self.runtime.step)
        self.slots.take_basis(taken, partial.saved_inventory(self.state), Split(), {})
        self.slots._settle()
        assert not self.slots.why_not

    def fetched(self, wanted):
        return b"".join(self.store.as_file(wanted).pieces())

    def whole_steps(self):
        """Return the steps of the slots that the agent offers, after checking each."""
        self.slots.wait()
        found = self.store.listed(SERIES)
        for wanted in found:
            _, entries = slot_format.read(io.BytesIO(self.fetched(wanted)), wanted, MemoryClaim(0, ""))
            entries.pop(FINGERPRINT, None)
            assert VARIABLES in entries
            assert digests(list(entries.values())) == self.expected[wanted.step]
        return sorted(one.step for one in found)


@pytest.fixture
def make_rank():
    made = []
    yield lambda *args: made.append(Rank(*args)) or made[-1]
    for rank in made:
        rank.slots.close()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_the_last_three_steps_are_there_bit_for_bit(make_rank, optimizer):
    rank = make_rank(optimizer)
    for _ in range(5):
        rank.step()
    assert rank.whole_steps() == [4, 5, 6]


def test_large_moments_are_copied_beside_the_step_and_a_torn_copy_is_not_offered(make_rank, monkeypatch):
    rank = make_rank("adamw", 20_000)
    rank.step()
    assert rank.whole_steps() == [2]
    moments = rank.optimizer.state[rank.model[0].weight]["exp_avg"]
    copy = slot_ring._copy

    def copy_while_the_script_writes(places, tensors):
        copy(places, tensors)
        if any(one is moments for one in tensors):
            moments.zero_()

    monkeypatch.setattr(slot_ring, "_copy", copy_while_the_script_writes)
    rank.step()
    assert rank.whole_steps() == [2]


def replace_moments(rank):
    for own in rank.optimizer.state.values():
        own["exp_avg"] = own["exp_avg"] * 0.5


#: What a script may do in a step, and whether slots go on without a new snapshot.
CHANGES = {
    "replace the moments": (replace_moments, True),
    "replace a buffer": (lambda r: setattr(r.model[1], "running_mean", r.model[1].running_mean + 1), True),
    "swap a weight's data": (lambda r: setattr(r.model[0].weight, "data", r.model[0].weight.data * 2), True),
    "change the rate": (lambda r: r.optimizer.param_groups[0].update(lr=random.random() / 100), True),
    "add a variable": (lambda r: setattr(r.script, f"new{r.runtime.step}", [r.runtime.step]), True),
    "write an array": (lambda r: r.script.average.add_(1), False),
    "add a buffer": (lambda r: r.model.register_buffer(f"b{r.runtime.step}", torch.ones(2)), False),
    "reshape a buffer": (lambda r: r.model[3].register_buffer("cache", torch.ones(r.runtime.step)), False),
    "replace a module": (lambda r: r.model.__setitem__(2, nn.Dropout(0.2)), False),
    "reset the optimizer": (lambda r: r.optimizer.state.clear(), False),
    "write a frozen weight": (lambda r: r.model[4].weight.mul_(0.5), False),
    "blend a frozen weight through .data": (lambda r: r.model[4].bias.data.mul_(0.5), False),
    "write an array through .data": (lambda r: r.script.average.data.add_(1), False),
    "write one value through .data": (lambda r: r.script.average.data[7].add_(1), False),
    "replace an array's data": (lambda r: setattr(r.script.average, "data", r.script.average + 1), False),
    "outgrow the record": (lambda r: setattr(r.script, "big", torch.ones(2 << 20)), False),
}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_in_the_slot_or_slots_wait_for_the_next_snapshot(make_rank, name):
    change, goes_on = CHANGES[name]
    rank = make_rank()
    rank.step()
    rank.step(lambda: change(rank))
    assert rank.whole_steps() == ([2, 3] if goes_on else [2])
    assert rank.slots.asks_for_basis() != goes_on
    rank.step()
    rank.snapshot()
    rank.step()
    assert rank.whole_steps()[-1] == 5


@pytest.mark.parametrize("seed", range(6))
def test_whatever_a_script_changes_no_offered_slot_is_wrong(make_rank, seed):
    chance, rank = random.Random(seed), make_rank()
    for _ in range(14):
        change = chance.choice([*CHANGES.values(), *[(lambda _: None, True)] * 10])[0]
        rank.step(lambda change=change: change(rank))
        rank.whole_steps()
        if rank.slots.asks_for_basis() or chance.random() < 0.1:
            rank.snapshot()


@pytest.mark.parametrize("where", ["frozen", "array"])
def test_a_single_hidden_value_clears_the_slots_when_a_step_is_aborted(make_rank, monkeypatch, where):
    monkeypatch.setattr("gridagent.train.rank.peek._WHOLE_BYTES_MAX", 0)  # as if they were large
    rank = make_rank()
    rank.step()
    rank.slots.step_aborted()
    assert rank.whole_steps() == [2]
    hidden = rank.model[4].weight if where == "frozen" else rank.script.average
    rank.step(lambda: hidden.data.view(-1)[0].add_(1))
    rank.slots.step_aborted()
    assert rank.whole_steps() == []


def test_frozen_weights_are_stored_once_and_no_tensor_is_kept(make_rank):
    rank = make_rank()
    rank.step()
    assert [entry.name for entry, _ in rank.slots._ring.layout.common.frozen] == [
        "model/4.weight",
        "model/4.bias",
    ]
    moments = weakref.ref(rank.optimizer.state[rank.model[0].weight]["exp_avg"])
    rank.optimizer.state.clear()
    rank.state.variables.find_all_changes()
    assert moments() is None


def test_the_memory_goes_back_when_the_agent_asks(make_rank):
    rank = make_rank()
    rank.step()
    held = rank.store._held[SERIES, 0]
    rank.store.give_back()
    rank.step()
    assert rank.slots.why_not == "the node is short of memory"
    assert os.fstat(held.descriptor).st_blocks == 0
    assert rank.slots.wanted_steps(0.003, 1.0) == 0


def test_a_restarted_agent_gets_new_slots_after_the_next_snapshot(make_rank):
    rank = make_rank()
    rank.store = SlotStore()
    rank.runtime.agent.connections += 1
    rank.step()
    rank.snapshot()
    rank.step()
    assert rank.whole_steps() == [3]


@pytest.mark.parametrize(
    ("job", "series", "epoch", "state", "kept_s"),
    [
        ("llm", SERIES, 0, "training", 900),  # it has not noticed the death yet
        ("llm", SERIES, 0, "standing", math.inf),
        ("other", "cd" * 8, 3, "training", 900),
        ("llm", SERIES, 1, "training", 10),
        ("llm", "cd" * 8, 0, "training", 10),  # the job has begun again
    ],
)
def test_a_dead_ranks_slots_stay_while_a_recovery_may_need_them(make_rank, job, series, epoch, state, kept_s):
    rank = make_rank()
    rank.step()
    protection = wire.Protection(replication=wire.Replication(series, wire.Cadence(9)))
    peer = wire.RankStatus(job, 1, 2, "peer", 1, epoch, 5, True, state, protection=protection)
    for now_s in (0, 9, 11, 899, 901):
        rank.store.drop_left([peer], now_s)
        assert bool(rank.store.listed(SERIES)) == (now_s < kept_s)


def left_slots(rank, step):
    order = wire.Checkpointing(SERIES, "default", "0" * 64, wire.Schedule())
    return LoadedSlots(rank.runtime, wire.Shard("llm", order, 0, step, 0, 1, 0.0))


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_restarted_rank_goes_on_from_the_slots_that_were_left(make_rank, optimizer):
    dead = make_rank(optimizer)
    for _ in range(4):
        dead.step()
    new = make_rank(optimizer)
    new.store = dead.store
    new.slots.leave()
    loaded = left_slots(new, 4)
    for _ in range(2):  # the first is for the probe
        loaded.install(lambda: None)
        loaded.before_probe()
        assert new.script.seen == dead.seen[4]
        new.runtime.step = 4
        new.step()
        loaded.after_probe()
        assert new.script.seen == dead.seen[5]
        # Each process has its own record of the variables' start.
        assert new.expected[5] | {"other": ""} == dead.expected[5] | {"other": ""}
    assert dead.whole_steps() == [3, 4, 5], "training on has not written to them"


@pytest.mark.parametrize("where", ["frozen", "array"])
def test_a_probe_that_writes_what_the_slots_left_out_refuses_them(make_rank, where):
    rank = make_rank()
    rank.step()
    rank.slots.leave()
    loaded = left_slots(rank, 2)
    loaded.install(lambda: None)
    loaded.before_probe()
    hidden = rank.model[4].weight if where == "frozen" else rank.script.average
    rank.step(lambda: hidden.data.view(-1)[0].add_(1))
    with pytest.raises(CheckpointError, match="in a way that slots miss"):
        loaded.after_probe()


def test_left_slots_are_only_for_their_job_only_to_read_and_not_for_ever(make_rank):
    rank = make_rank()
    rank.step()
    (wanted,) = rank.store.listed(SERIES)
    for other in (USER._replace(job="other"), USER._replace(tenant="other"), USER._replace(guest=1000)):
        with pytest.raises(OpFailed):
            rank.store.open_left(wanted, other, is_own=True)
    for _ in range(3):
        assert rank.store.listed(SERIES)
        with (
            rank.store.open_left(wanted, USER, is_own=True) as file,
            pytest.raises(OSError, match="Bad file"),
        ):
            os.write(file.fileno(), b"x")
    assert not rank.store.listed(SERIES)


def test_a_slot_flushes_the_rows_of_its_steps_but_no_compressed_file(make_rank, tmp_path):
    with (tmp_path / "rows.csv").open("w") as rows, gzip.open(tmp_path / "rows.gz", "wt") as packed:
        rank = make_rank()
        rank.step(lambda: [file.write("1,0.5\n") for file in (rows, packed)])
        assert (tmp_path / "rows.csv").read_text() == "1,0.5\n"
    with gzip.open(tmp_path / "plain.gz", "wt") as packed:
        packed.write("1,0.5\n")
    assert (tmp_path / "rows.gz").stat().st_size == (tmp_path / "plain.gz").stat().st_size - 1


def test_without_room_there_are_no_slots(make_rank, monkeypatch):
    rank = make_rank()
    rank.slots.close()
    monkeypatch.setattr(taking, "limit_and_free_bytes", lambda: (8 << 20, 8 << 20))
    rank.slots.take_basis(wire.Snapshot(SERIES, 0, 0, 1), partial.saved_inventory(rank.state), Split(), {})
    rank.slots._settle()
    assert "MB of memory for each rank" in rank.slots.why_not


def test_an_overwritten_damaged_or_foreign_slot_is_refused(make_rank):
    rank = make_rank()
    rank.step()
    (wanted,) = rank.store.listed(SERIES)
    whole = rank.fetched(wanted)
    for data, asked in (
        (whole[:-5], wanted),
        (b"x" + whole[1:], wanted),
        (whole, wire.Snapshot(SERIES, 1, 0, 2)),
    ):
        with pytest.raises(StateError):
            slot_format.read(io.BytesIO(data), asked, MemoryClaim(0, ""))
    for _ in range(slot_memory.SLOT_COUNT):
        rank.step()
    with pytest.raises(OpFailed, match="no longer stored"):
        rank.fetched(wanted)


def test_the_agent_offers_no_slot_that_lies_outside_the_written_memory(make_rank):
    rank = make_rank()
    rank.step()
    ring = rank.slots._ring
    ring.header.commit(1, slot_memory.Slot(7, 0, ring.layout.start_bytes(1), 1 << 40))
    ring.header.commit(2, slot_memory.Slot(8, 0, -5, 10))
    assert rank.whole_steps() == [2]


@pytest.mark.parametrize(("cost_s", "step_s", "steps"), [(0.001, 2.0, 1), (0.001, 0.1, 4), (0.03, 0.1, 100)])
def test_the_budget_chooses_the_steps_between_slots(make_rank, cost_s, step_s, steps):
    taken = make_rank().slots
    taken._costs_s.extend([cost_s] * 3)
    assert taken.wanted_steps(0.003, step_s) == steps
    taken.follow_agreement(steps)
    assert taken.wanted_steps(0.003, 1.1 * step_s) == steps, "noise changes nothing"


@pytest.mark.parametrize(("guards_s", "steps"), [(0.0, 2), (0.002, 3), (0.05, 4)])
def test_slots_get_what_the_steps_leave_of_their_share_but_at_least_half(make_rank, guards_s, steps):
    taken = make_rank().slots
    taken._costs_s.extend([0.0119] * 3)
    taken._meter.costs = wire.Costs(guards_s=guards_s)
    assert taken.wanted_steps(0.006, 1.0) == steps
