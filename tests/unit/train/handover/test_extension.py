"""Progress extends deadlines: the rule, the two state machines, and a command's gauge."""

import random

import pytest

from gridagent import wire
from gridagent.common.local import command_progress
from gridagent.train.handover import events as ev
from gridagent.train.handover import messages as ms
from gridagent.train.handover.events import Phase
from gridagent.train.handover.protocol import Coordinator, Member

PARTIES = (ms.Party("survivor", 0), ms.Party("source", 1), ms.Party("target", 1))
CUT_S, RESUME_S, CAP_S = 10.0, 5.0, 100.0


class Pause:
    """All ranks have stopped at time 0. Messages arrive at once."""

    def __init__(self, cap_s=CAP_S):
        plan = ms.Plan("h", 0, PARTIES, 20.0, CUT_S, RESUME_S, 3, cap_s)
        self.coordinator, self.members = Coordinator(plan), {p.id: Member(plan, p) for p in PARTIES}
        self.tell(ev.Start(0), 0.0)
        for party in plan.old:
            self.tell(ev.ReachedBoundary(3), 0.0, party)

    def tell(self, event, now_s, party=""):
        queue = [(party, event)]
        while queue:
            party, event = queue.pop(0)
            for effect in self.members.get(party, self.coordinator).on(event, now_s):
                if isinstance(effect, ev.Record):
                    queue.append(("", ev.Recorded(effect.entry)))
                elif isinstance(effect, ev.Send):
                    msg = ms.from_wire(ms.to_wire(effect.msg))
                    queue.append(("", ev.Received(msg, party)) if party else (effect.party, ev.Received(msg)))

    def arrive(self, now_s):
        self.tell(ev.RestoreAdvanced(int(now_s * 1e6)), now_s, "target:1")

    @property
    def phases(self):
        return {machine.phase for machine in (self.coordinator, *self.members.values())}


def test_a_longer_deadline_stays_longer_and_none_passes_its_cap():
    chance = random.Random(1)
    for _ in range(2000):
        inner_s, outer_s = sorted(chance.uniform(0.1, wire.OPERATION_S_MAX) ** chance.random() for _ in "ab")
        at_s = chance.uniform(0, 20 * inner_s)
        assert wire.allowed_s(inner_s, 0.0) == inner_s
        assert inner_s <= wire.allowed_s(inner_s, at_s) <= min(10 * inner_s, wire.OPERATION_S_MAX)
        assert wire.allowed_s(inner_s, at_s) <= wire.allowed_s(outer_s, at_s)


@pytest.mark.parametrize("seed", range(40))
def test_members_outwait_the_coordinator_which_can_always_abort(seed):
    chance, it = random.Random(seed), Pause()
    now_s, stops_s = 0.0, chance.uniform(0, 1.5 * CAP_S)
    while (now_s := now_s + chance.uniform(0.1, 3.0)) < min(stops_s, it.coordinator.deadline()):
        it.arrive(now_s)
        assert all(m.deadline() >= it.coordinator.deadline() + RESUME_S - 1e-6 for m in it.members.values())
    due_s = it.coordinator.deadline()
    assert min(stops_s, CAP_S - CUT_S) <= due_s <= min(CAP_S, max(CUT_S, stops_s + CUT_S / 2))
    it.arrive(due_s)  # too late
    it.tell(ev.Tick(), due_s)
    assert it.phases == {Phase.ABORTED}


def test_a_slow_transfer_commits():
    it = Pause()
    for now_s in range(1, 50):
        it.arrive(now_s)
        for party in ("", *it.members):
            it.tell(ev.Tick(), now_s, party)
    it.tell(ev.CaptureDone("digest"), 50.0, "source:1")
    it.tell(ev.RestoreDone("digest"), 50.0, "target:1")
    assert it.phases == {Phase.COMMITTED}


def test_nothing_is_extended_without_a_cap():
    it = Pause(0.0)
    it.arrive(9.0)
    assert it.coordinator.deadline() == CUT_S


@pytest.mark.parametrize("extends", [True, False])
def test_only_a_change_of_the_gauge_is_progress(monkeypatch, extends):
    now = {"s": 0.0, "text": "0 MB"}
    monkeypatch.setattr(command_progress, "time", type("Clock", (), {"monotonic": lambda: now["s"]}))
    command = command_progress.CommandProgress(wire.Command(id=1, kind="shadow", extends=extends))
    command.watch(lambda: now["text"])
    now["s"] = 8.0
    assert (command.news(), command.left_s(10.0)) == ("", 2.0)
    now["text"] = "4 MB"
    assert (command.news(), command.left_s(10.0)) == (("4 MB", 5.0) if extends else ("", 2.0))
    now["s"] = 12.0
    assert command.news() == ""
