"""Where the pool parks spares, which it ends, and what counts as a node's loss."""

import random
from collections import Counter
from typing import Any

import msgspec
import pytest

from gridagent.wire import Following, NodeStatus, Owner, Seat
from gridagent.wire.runner import RunnerStatus
from gridctl.assess.fault_history import FleetRecord
from gridctl.assess.rates import tables
from gridctl.model.fleet import jobs
from gridctl.model.recovery.ladder import Fault, LadderEvent
from gridctl.model.recovery.pool import PoolPolicy, Slot
from gridctl.runbook import pool
from support.samples.runbook_world import JOB, NOW, fleet, rank, spare, status


def runner(**more: Any) -> RunnerStatus:
    return RunnerStatus(**{"job": JOB, "world_size": 3, "state": "running", "rank": 1, "pid": 7, **more})


def after(slots: list[Slot], running: tuple[str, ...] = (JOB,), **fields: Any) -> list[Slot]:
    return pool.updated(slots, pool.occupants_of(status("n1", **fields)), running, {}, NOW)


def ended(found: NodeStatus, slots: list[Slot], running: tuple[str, ...] = (JOB,), **more: Any) -> list[str]:
    given = {"abandoned": (), "processes": {}, **more}
    return [process.session for process, _ in pool.to_end(found, slots, running, **given)]


def usage(**changes: dict[str, Any]) -> pool.Usage:
    nodes = list(fleet(**changes).values())
    return pool.usage_of(nodes, jobs(nodes))


@pytest.mark.parametrize("seed", range(50))
def test_a_node_has_as_many_slots_as_it_ever_had_processes_at_once(seed: int) -> None:
    rng, slots, most = random.Random(seed), [], Counter[int]()
    for _ in range(12):
        owners = [Owner(uid=rng.choice((1, 2)), gid=1, guest=True) for _ in range(rng.randrange(5))]
        split = rng.randint(0, len(owners))
        ranks = [rank(at, owner=owner) for at, owner in enumerate(owners[:split])]
        spares = [spare(f"p{at}", owner=owner) for at, owner in enumerate(owners[split:])]
        slots = after(slots, ranks=ranks, spares=spares)
        most |= Counter(owner.uid for owner in owners)
        assert Counter(slot.owner.uid for slot in slots if slot.owner) == most
        assert after(slots, ranks=ranks, spares=spares) == slots


def test_the_slot_of_a_rank_ends_with_its_job_and_that_of_a_spare_lasts() -> None:
    slots = after([], ranks=[rank(0, gpus=[0])], spares=[spare(gpus=[1])])
    assert after(slots, ranks=[rank(0, gpus=[1])]) == slots, "the spare has taken the rank"
    assert [(slot.gpus, slot.job) for slot in after(slots, running=())] == [([1], "")]


def test_a_spare_in_the_place_of_a_rank_ends_with_the_job_if_the_pool_parked_it() -> None:
    slots = [Slot(gpus=[0], job=JOB, session="own"), Slot(gpus=[1], job=JOB)]
    spares = [spare("own", gpus=[0]), spare("theirs", gpus=[1])]
    assert ended(status("n1", spares=spares), slots) == []
    slots = after(slots, running=(), spares=spares)
    assert ended(status("n1", spares=spares), slots, running=()) == ["own"]
    assert [(slot.gpus, slot.job) for slot in after(slots, running=(), spares=spares[1:])] == [([1], "")]


def test_only_a_spare_of_the_pool_makes_way_on_its_gpu() -> None:
    slots, spares = [Slot(gpus=[0], session="own")], [spare("own", gpus=[0]), spare("theirs", gpus=[1])]
    assert ended(status("n1", spares=spares), slots, processes={0: 1, 1: 2}) == []
    assert ended(status("n1", spares=spares), slots, processes={0: 2}) == ["own"]
    assert ended(status("n1", spares=spares, ranks=[rank(0, gpus=[0, 1])]), slots) == ["own"]


def test_a_warm_spare_is_ended_only_if_it_surely_has_no_rank() -> None:
    following = Following(job=JOB, rank=1, handover="h", state="hot", leader="s1", standby=True)
    spares = [spare("spent", state="spent"), spare("left", state="warm"), spare("new-rank", state="warm")]
    spares += [spare("standby", state="warm", following=following), spare("untouched")]
    assert ended(status("n1", spares=spares), [], abandoned={"left", "standby", "untouched"}) == [
        "spent",
        "left",
    ]


def test_processes_of_schedulers_and_launchers_make_no_slots() -> None:
    allocated = Seat(allocation="12")
    spares = [spare(seat=Seat(slot_of="other"))]
    assert not after([], ranks=[rank(0, seat=allocated)], spares=spares, runners=[runner(seat=allocated)])


def test_a_runner_and_its_child_fill_one_slot_until_the_runner_is_gone() -> None:
    slots = after([], runners=[runner(process="child")], spares=[spare("child")], ranks=[rank(1)])
    assert len(slots) == 1
    for gone in (False, True):
        occupants = pool.occupants_of(status("n1", runners=[runner(state="idle", gone=gone)]))
        assert (pool.assign(slots, occupants)[0] == [None]) == gone


def test_an_evacuated_gpu_is_not_refilled() -> None:
    slots = [Slot(gpus=[0], since_unix_s=10), Slot(gpus=[1], since_unix_s=30)]
    assert pool.updated(slots, [], (), {0: 20, 1: 20}, NOW) == slots[1:]


def test_a_slot_stays_vacant_unless_its_gpu_is_known_to_be_free() -> None:
    slot, other = Slot(gpus=[0], job=JOB), pool.occupants_of(status("n1", runners=[runner(gpus=[0, 1])]))
    assert pool.why_vacant(slot, [], {JOB}, {0: 0, 1: 3}, NOW) == ""
    assert "in use" in pool.why_vacant(slot, [], {JOB}, {0: 1}, NOW)
    assert "in use" in pool.why_vacant(slot, other, {JOB}, {0: 0}, NOW)
    assert "unknown" in pool.why_vacant(slot, [], {JOB}, {0: None}, NOW)
    assert "may have ended" in pool.why_vacant(slot, [], (), {0: 0}, NOW)


def test_parking_backs_off_until_a_process_lasts() -> None:
    slot = Slot(tries=3, tried_unix_s=NOW - 10)
    assert "backing off" in pool.why_vacant(slot, [], (), {}, NOW)
    assert pool.why_vacant(slot, [], (), {}, NOW + 10) == ""
    assert after([slot], spares=[spare()])[0].tries == 3
    assert after([slot], ranks=[rank(0)])[0].tries == 0
    assert after([Slot(tries=3, tried_unix_s=NOW - pool.LASTED_S)], spares=[spare()])[0].tries == 0


@pytest.mark.parametrize("state", ["lost", "finished"])
def test_the_node_of_a_rank_that_has_ended_is_left_to_its_job(state: str) -> None:
    found = usage(n2={"ranks": [rank(1, state=state, connected=False)]})
    assert (set(found.reserved), found.holding, found.live) == ({"n2"}, {"n1", "n3"}, {JOB})


def test_a_process_whose_rank_has_moved_on_holds_none_and_delays_the_test() -> None:
    moved = {name: {"ranks": [rank(at, epoch=1, session=name)]} for at, name in enumerate(("n1", "n4", "n3"))}
    assert usage(**moved).holding == {"n1", "n3", "n4"}
    cut_off = usage(n2={"runners": [runner(suspended=True)]}, n4={"runners": [runner(attempt=1)]})
    assert (cut_off.holding, cut_off.reserved) == ({"n1", "n3", "n4"}, {})
    assert "has not ended" in pool.why_not_idle(status("n2", ranks=[rank(1)]), {})
    assert "is warm" in pool.why_not_idle(status("n2", spares=[spare(state="warm")]), {})
    assert "in use" in pool.why_not_idle(status("n2", spares=[spare(gpus=[0])]), {0: 2})
    assert pool.why_not_idle(status("n2", spares=[spare(gpus=[0])]), {0: 1}) == ""


def test_losses_are_faults_and_count_once_in_an_hour() -> None:
    def note(kind: str) -> dict[str, Any]:
        event = LadderEvent(event="trouble", trouble=Fault(kind=kind, text="", since_unix_s=0, node="n2"))
        return {"node": "", "ladder": msgspec.to_builtins(event)}

    record = FleetRecord(tables())
    record.take("note", note("signal"), 1.0)
    assert (record.lost_unix_s("n2"), record.faults_since("n2", 0)) == (0, [])
    record.take("note", note("lost"), 100.0)
    record.take("decision", {"type": "decision", "kind": "peer_unreachable", "node": "n2"}, 110.0)
    record.take("note", note("lost"), 4000.0)
    assert (record.lost_unix_s("n2"), record.faults_since("n2", 0)) == (4000, [(100, "host"), (4000, "host")])
    record.take("audit", {"what": "uncordon", "node": "n2"}, 4100.0)
    assert record.lost_unix_s("n2") == 0


def test_a_bad_hostlist_is_refused() -> None:
    with pytest.raises(msgspec.ValidationError, match="pool: exclude"):
        msgspec.convert({"exclude": "gpu[3-"}, PoolPolicy)
