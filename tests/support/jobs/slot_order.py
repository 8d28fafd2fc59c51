"""The order of a slot's events on the simulated accelerator. argv: the name of a case.

A gate holds a stream until the host opens it. So whatever could overtake that stream does, and a host that
waits for it is found out.
"""

import contextlib
import io
import os
import sys
import time
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from _simulated_gpu import Gate, host_waits
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from gridagent import wire
from gridagent.common.host.memory import MemoryClaim
from gridagent.node.ops.slot_store import JobUser, SlotStore
from gridagent.train.common import device
from gridagent.train.common.costs import CostMeter
from gridagent.train.rank.inventory import FINGERPRINT, RankState, digests
from gridagent.train.rank.written_files import WrittenFiles
from gridagent.train.rehearsal.slot_cost import SlotTrial
from gridagent.train.slots import device_copy, slot_format, slot_ring
from gridagent.train.slots.overlap import Overlap
from gridagent.train.slots.taking import Slots
from gridagent.train.transport import partial
from gridagent.train.transport.splitting import Split

DEVICE = torch.device("sim", 1)
SERIES = "ab" * 8
PATIENCE_S = 20.0
#: Queued work runs after 5 ms unless something holds it.
OVERTAKING_S = 0.2
torch.sim.set_device(DEVICE)
device.bind(DEVICE)
torch.zeros(1).pin_memory()  # torch calls nothing pinned before it has initialised the device
slot_ring._BESIDE_BYTES_MIN = 0


class Rank:
    """Trains with the real `Slots`, and the agent's store in this process."""

    def __init__(self, has_slots=True, **objects):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(8, 8, device=DEVICE), nn.Linear(8, 8, device=DEVICE))
        self.model.register_buffer("average", torch.zeros(8, device=DEVICE))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.state = RankState({"model": self.model, "optimizer": self.optimizer, **objects})
        self.store = SlotStore()
        self.failures = SimpleNamespace(failure="")
        self.runtime = SimpleNamespace(state=self.state, rank=0, step=0, generation=0, is_live=True)
        self.runtime.send_hello = lambda: None
        self.runtime.agent = SimpleNamespace(request=self._answer, connections=1)
        self.runtime.registry = SimpleNamespace(failures=self.failures)
        self.runtime.written_files = WrittenFiles()
        self.slots = Slots(self.runtime, CostMeter(lambda: None), Overlap(self.state))
        self.slots.follow_agreement(int(has_slots))
        self.step()
        if has_slots:
            self.take_basis()
        self.step()  # fills the common part
        self.step()
        self.whole_steps()

    def take_basis(self):
        self.state.variables.find_all_changes()
        taken = wire.Snapshot(SERIES, 0, 0, self.runtime.step)
        self.slots.take_basis(taken, partial.saved_inventory(self.state), Split(), {})
        self.slots._settle()

    def _answer(self, _kind, args, _timeout_s):
        return self.store.create(wire.Snapshot(**args), JobUser("llm", "default", None), "session")

    def update(self):
        self.model(torch.randn(4, 8, device=DEVICE)).square().sum().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def end_step(self):
        self.runtime.step += 1
        self.state.variables.step_ended(looks=False)
        self.slots.step_ended()

    def step(self):
        self.update()
        self.end_step()

    @property
    def moment(self):
        return self.optimizer.state[self.model[0].weight]["exp_avg"]

    def offered_steps(self):
        return sorted(one.step for one in self.store.listed(SERIES))

    def whole_steps(self):
        self.slots._settle()
        torch.sim.synchronize()
        assert not self.slots.why_not, self.slots.why_not
        return self.offered_steps()

    def slot(self, step):
        assert step in self.whole_steps()
        (wanted,) = (one for one in self.store.listed(SERIES) if one.step == step)
        file = io.BytesIO(b"".join(self.store.as_file(wanted).pieces()))
        return slot_format.read(file, wanted, MemoryClaim(0, ""))[1]


class Torn(AssertionError):
    """A slot is offered, and is not the state of its step."""


def check_fourth_slot(rank, expected):
    found = rank.slot(4)
    found.pop(FINGERPRINT, None)
    found = digests(list(found.values()))
    if differing := [name for name in expected if found[name] != expected[name]]:
        raise Torn(differing)


def after_four_steps(change=lambda rank: None):
    """Return the digests of a twin that takes no slots, and waits for everything."""
    twin = Rank(has_slots=False)
    twin.update()
    change(twin)
    found = digests(twin.state.inventory())
    return {name: found[name] for name in ("parameters", "optimizer", "buffers", "rng")}


def let_others_overtake(gate):
    time.sleep(OVERTAKING_S)
    assert gate.open(), "the host has waited for the device"


@contextlib.contextmanager
def ranks(**objects):
    rank = Rank(**objects)
    try:
        yield rank
    finally:
        rank.slots.close()


# Each of these tears the slot unless a certain wait is there.


def copy_follows_update():
    expected = after_four_steps()
    with ranks() as rank:
        gate = Gate(PATIENCE_S)
        rank.step()
        rank.update()  # the host is more than a step ahead
        let_others_overtake(gate)
        check_fourth_slot(rank, expected)


def update_follows_copy():
    expected = after_four_steps()
    with ranks() as rank:
        gate = Gate(PATIENCE_S, before_copy_from=rank.moment.data_ptr())
        rank.step()
        assert rank.model(torch.ones(8, device=DEVICE)).sum().isfinite().item(), "the next step runs"
        rank.update()
        let_others_overtake(gate)
        check_fourth_slot(rank, expected)


def hidden_write_follows_copy(stream=contextlib.nullcontext):
    expected = after_four_steps()
    with ranks() as rank:
        rank.update()
        torch.sim.synchronize()
        gate = Gate(PATIENCE_S, before_copy_from=rank.model[0].weight.data_ptr())
        rank.end_step()
        with stream():
            rank.model[0].weight.data.clamp_(-0.01, 0.01)
            rank.model.average.data.add_(1)
        let_others_overtake(gate)
        check_fourth_slot(rank, expected)


def write_of_a_new_stream_follows_copy():
    hidden_write_follows_copy(torch.Stream)


def copy_follows_an_unknown_stream():
    expected = after_four_steps(lambda twin: twin.model.average.fill_(7))
    with ranks() as rank:
        rank.update()
        with torch.Stream():
            gate = Gate(PATIENCE_S)
            rank.model.average.data.fill_(7)
        rank.end_step()
        let_others_overtake(gate)
        check_fourth_slot(rank, expected)


def commit_follows_copy():
    with ranks() as rank:
        gate = Gate(PATIENCE_S, before_copy_from=rank.moment.data_ptr())
        rank.step()
        time.sleep(OVERTAKING_S)
        early = rank.offered_steps()
        assert gate.open()
        assert rank.whole_steps() == [2, 3, 4]
        if early != [2, 3]:
            raise Torn(early)


def host_follows_a_copy_to_pinned_memory(holder=dict, has_changed=True):
    mean = torch.zeros(8).pin_memory()
    with ranks(script=holder(mean=mean)) as rank:
        if has_changed:
            mean.add_(1)
            rank.take_basis()
        rank.update()
        Gate(5 * OVERTAKING_S)
        mean.copy_(torch.full((8,), 1234.5, device=DEVICE), non_blocking=True)
        rank.end_step()
        if not has_changed and rank.whole_steps() == [2, 3]:
            return  # slots wait for a new basis
        stored = (bytes(slot_format.entry_bytes(entry)) for entry in rank.slot(4).values())
        if not any(torch.full((8,), 1234.5).numpy().tobytes() in one for one in stored):
            raise Torn("mean")


def host_follows_a_copy_to_a_pinned_variable():
    host_follows_a_copy_to_pinned_memory(SimpleNamespace)


def peek_follows_a_copy_to_pinned_memory():
    host_follows_a_copy_to_pinned_memory(SimpleNamespace, has_changed=False)


def nothing(*_):
    pass


def without_event(_event, purpose, after=device.after):
    return after(None, purpose)


def hold_own_stream_only(event):
    event.wait()


WITHOUT_WHICH = {
    copy_follows_update: (device, "after", without_event),
    update_follows_copy: (
        device_copy.DeviceCopy,
        "hold_update",
        lambda copy: (copy._is_queued.wait(), copy._judge()),
    ),
    hidden_write_follows_copy: (device, "hold_streams", nothing),
    write_of_a_new_stream_follows_copy: (device, "hold_streams", hold_own_stream_only),
    copy_follows_an_unknown_stream: (device, "gather_streams", nothing),
    commit_follows_copy: (device, "sleep_until_idle", nothing),
    host_follows_a_copy_to_pinned_memory: (device, "has_pinned", nothing),
    host_follows_a_copy_to_a_pinned_variable: (device, "has_pinned", nothing),
    peek_follows_a_copy_to_pinned_memory: (device, "has_pinned", nothing),
}


def order():
    for case in WITHOUT_WHICH:
        print(case.__name__, flush=True)
        case()


def each_wait_is_needed():
    for case, replaced in WITHOUT_WHICH.items():
        print(case.__name__, flush=True)
        with mock.patch.object(*replaced), pytest.raises(Torn):
            case()


def no_commit_after_a_failed_group():
    with ranks() as rank:
        gate = Gate(PATIENCE_S)  # a collective that waits for a dead peer
        rank.step()
        rank.failures.failure = "a peer is gone"
        assert gate.open()
        rank.slots.step_aborted()
        rank.failures.failure = ""
        assert rank.whole_steps() == [2, 3]


def no_commit_after_torchs_own_group_has_failed():
    """Two ranks."""
    from gridagent.train.collectives import nccl

    dist.init_process_group("nccl")
    dist.all_reduce(value := torch.ones(1, device=DEVICE))
    value.item()
    if dist.get_rank() == 1:
        os._exit(0)
    with ranks() as rank:
        rank.runtime.is_live = False
        rank.step()
        assert rank.whole_steps() == [2, 3, 4]
        dist.group.WORLD.set_timeout(timedelta(seconds=0.2))
        dist.all_reduce(value, async_op=True)
        rank.step()
        while not nccl.has_own_group_failed():
            time.sleep(0.01)
        nccl.abort([dist.group.WORLD])
        assert rank.whole_steps() == [3, 4]
    os._exit(0)


def moments_that_the_script_touches():
    expected = after_four_steps()
    with ranks() as rank:
        rank.moment.data = rank.moment.data.clone()  # the variables know the first memory
        gate = Gate(PATIENCE_S)
        rank.step()
        memory = StorageWeakRef(rank.moment.untyped_storage())
        rank.moment.data = rank.moment.data.clone()
        assert not memory.expired(), "the side stream still reads it"
        assert gate.open()
        check_fourth_slot(rank, expected)
        assert memory.expired()
        gate = Gate(PATIENCE_S)
        rank.step()
        rank.moment.zero_()
        rank.update()
        assert gate.open()
        assert rank.whole_steps() == [3, 4]


def small_tensors_share_a_wait():
    """The ring waits for none of them. The variables' record, which has them too, waits once for all."""
    meters = {f"meter {number}": torch.zeros(number, device=DEVICE) for number in range(20)}
    with ranks(meters=meters) as rank:
        torch._foreach_add_(list(meters.values()), 1)
        rank.take_basis()
        rank.update()
        for number, meter in enumerate(meters.values()):
            meter.fill_(number)
        before = host_waits()
        rank.end_step()
        for meter in meters.values():
            meter.zero_()
        rank.slots._settle()
        assert host_waits() <= before + 2, "the other wait is that of the thread that commits"
        found = rank.slot(4)
        assert [found[f"meters#{at}"].data.tolist() for at in range(20)] == [[at] * at for at in range(20)]


def stalls_are_the_cost():
    """A stream stalls for at least as long as a gate holds the copy, on any machine."""
    with ranks() as rank:
        for source in (rank.model[0].weight, rank.moment):
            for _ in range(4):
                rank.step()
                rank.whole_steps()
            rank.slots._costs_s.clear()
            gate = Gate(PATIENCE_S, before_copy_from=source.data_ptr())
            rank.step()
            rank.update()
            began, ended = rank.slots._ring.stalls._slots[-1][source is rank.moment]
            while not began.query():
                time.sleep(0.01)
            let_others_overtake(gate)
            ended.synchronize()
            rank.whole_steps()
            rank.end_step()
            assert rank.slots._costs_s[-1] >= OVERTAKING_S


def a_graph_gets_no_overlap():
    with ranks() as rank:
        overlap = rank.slots._overlap
        assert overlap.is_possible()
        assert not Overlap(rank.state).is_possible(), "a graph from before its hook may hold the update"
        with mock.patch.object(torch.sim, "is_current_stream_capturing", return_value=True):
            overlap._before_update()
        assert not overlap.is_possible()
        expected = digests(rank.state.inventory())["optimizer"]
        gate = Gate(PATIENCE_S, before_copy_from=rank.moment.data_ptr())
        rank.end_step()
        rank.moment.data.add_(1)  # as a replay does, without a hook or a version
        let_others_overtake(gate)
        check_fourth_slot(rank, {"optimizer": expected})


def pinned_until_closed():
    expected = after_four_steps()
    with ranks() as rank:
        place = rank.slots._ring._places[0][0]
        assert place.is_pinned()
        gate = Gate(PATIENCE_S, before_copy_from=rank.moment.data_ptr())
        rank.step()
        assert list(torch.utils.data.DataLoader(range(2), None, num_workers=1)) == [0, 1]
        assert gate.open()
        check_fourth_slot(rank, expected)
        Gate(OVERTAKING_S, before_copy_from=rank.moment.data_ptr())
        rank.step()
    torch.sim.synchronize()  # raises if the copy has outlived the pin
    assert not place.is_pinned()
    assert rank.store.held_bytes() == 0
    assert torch.sim.contexts() == [DEVICE.index]


def with_the_hosts_waits():
    """Without pinned memory, or with an old driver."""
    expected = after_four_steps(lambda twin: twin.model.average.fill_(7))
    with ranks() as rank:
        assert rank.slots._ring.is_pinned == ("SIM_PINNING" not in os.environ)
        rank.update()
        with torch.Stream():
            Gate(OVERTAKING_S)
            rank.model.average.data.fill_(7)
        for source in (rank.model[0].weight, rank.moment):
            Gate(3 * OVERTAKING_S, before_copy_from=source.data_ptr())
        rank.end_step()
        with torch.Stream():
            rank.model.average.data.zero_()
        rank.update()
        check_fourth_slot(rank, expected)
    assert not device.pin(0, 0) if "SIM_PINNING" in os.environ else not device.gather_streams()
    rank.update()  # a failed registration has left no error in this thread
    with contextlib.closing(SlotTrial(width=16)) as trial:
        found = trial.measure(nothing)
    assert (found.state, found.host_waits) == ("exact", True)


def rehearsal():
    with contextlib.closing(SlotTrial(width=16)) as trial:
        found = trial.measure(nothing)
        assert (found.state, found.is_pinned, found.host_waits) == ("exact", True, False)
        assert min(found.cost_s, found.step_s, found.step_with_slot_s) > 0
        with mock.patch.object(device, "hold_streams", nothing):
            Gate(10 * OVERTAKING_S, before_copy_from=trial._after.data_ptr())
            assert trial._first_wrong_entry().startswith("model/")


for name in sys.argv[1].split():
    globals()[name]()
