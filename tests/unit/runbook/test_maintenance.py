"""Windows, timetables, plans of maintenances, the acceptance test and serials."""

import asyncio
import random
from collections import Counter
from datetime import UTC, datetime
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import LoadReport
from gridagent.wire.protection import Protection, Restarts
from gridagent.wire.sizes import Sizes
from gridctl.assess import acceptance
from gridctl.assess.timetable import DueNode, order, rounds
from gridctl.control.maintenance.manager import Blockers, up_to_date
from gridctl.errors import Refused
from gridctl.model.cluster.slurm import Reservation, SlurmJob, SlurmNode
from gridctl.model.cluster.slurm_states import State
from gridctl.model.display.live import Saved
from gridctl.model.maintenance import Maintenance, MaintenanceEntry, QuarantineCase, Terms
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident
from gridctl.runbook.maintenance import FleetView, plan, rejoins_pool, with_entries
from gridctl.runbook.maintenance_window import window
from gridctl.runbook.scheduling import reason_of
from gridctl.runbook.serials import not_replaced, renamed
from gridctl.runbook.slurm.allocations import workload
from gridctl.runbook.slurm.drains import SlurmView
from support.samples.runbook_world import NOW, fleet

NAMES = ("n1", "n2", "n3", "n4")


def utc(text: str) -> float:
    return datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    ("text", "now", "start", "hours"),
    [
        ("Sat 02:00-06:00 Europe/Berlin", "2027-01-06 12:00", "2027-01-09 01:00", 4),
        ("saturday 02:00-06:00 Europe/Berlin", "2027-07-07 12:00", "2027-07-10 00:00", 4),
        ("Sat 02:00-06:00 Europe/Berlin", "2027-01-09 03:00", "2027-01-09 01:00", 4),  # it is open
        ("Sat 02:00-06:00 Europe/Berlin", "2027-01-09 05:00", "2027-01-16 01:00", 4),  # just over
        ("Fri 22:00-04:00 Asia/Kolkata", "2027-01-08 20:00", "2027-01-08 16:30", 6),  # Saturday there
        ("Sun 01:00-05:00 Europe/Berlin", "2027-03-27 12:00", "2027-03-28 00:00", 3),  # an hour is skipped
        ("Sun 02:30-05:00 Europe/Berlin", "2027-03-27 12:00", "2027-03-28 01:00", 2),  # starts in that hour
        ("Sun 01:00-05:00 Europe/Berlin", "2027-10-30 12:00", "2027-10-30 23:00", 5),  # an hour repeats
        ("Sun 02:30-05:00 Europe/Berlin", "2027-10-30 12:00", "2027-10-31 01:30", 2.5),  # starts in that hour
        ("Sun 02:10-02:50 Europe/Berlin", "2027-03-27 12:00", "2027-04-04 00:10", 2 / 3),  # all skipped
        ("2027-01-09 20:00-24:00 UTC", "2027-01-01 00:00", "2027-01-09 20:00", 4),
        ("Sat,Sun 02:00-06:00 UTC", "2027-01-06 12:00", "2027-01-09 02:00", 4),
        ("Sun, Sat 2:00 - 6:00 utc", "2027-01-09 12:00", "2027-01-10 02:00", 4),
        ("Sat,Sun 00:00-24:00 UTC", "2027-01-06 12:00", "2027-01-09 00:00", 48),  # they touch
        ("Mon-Fri 22:00-02:00 UTC", "2027-01-09 12:00", "2027-01-11 22:00", 4),
        ("Fri-Mon 22:00:00-02:00:00 UTC", "2027-01-10 12:00", "2027-01-10 22:00", 4),
        ("2027-01-09,2027-01-16 20:00-22:00 UTC", "2027-01-10 00:00", "2027-01-16 20:00", 2),
        ("now+1h30m", "2027-01-01 00:00", "2027-01-01 00:00", 1.5),
        ("now + 1-12:00:00", "2027-01-01 00:00", "2027-01-01 00:00", 36),
        ("now+90m", "2027-01-01 00:00", "2027-01-01 00:00", 1.5),
    ],
)
def test_window_examples(text: str, now: str, start: str, hours: float) -> None:
    assert window(text, utc(now)) == (utc(start), utc(start) + hours * 3600)


@pytest.mark.parametrize(
    "text",
    [
        *("", "Sat 02:00-06:00", "Sat 02:00-25:00 UTC", "Caturday 02:00-06:00 UTC", "now+0h"),
        *("Sat,Sun", "Sat,Sum 02:00-06:00 UTC", ", 02:00-06:00 UTC", "Sat- 02:00-06:00 UTC", "now+1:30"),
        *(f"Sat 02:00-06:00 {zone}" for zone in ("Mars/Base", "../../etc/passwd", "Europe")),
        *(f"{day} 23:00-06:00 UTC" for day in ("2020-01-01", "9999-12-31")),
    ],
)
def test_invalid_windows_are_refused(text: str) -> None:
    with pytest.raises(Refused, match="window"):
        window(text, NOW)


STOPS = st.lists(
    st.builds(
        DueNode,
        node=st.integers(0, 99).map(str),
        rack=st.sampled_from("abc"),
        kind=st.sampled_from("xy"),
        ranks=st.integers(0, 3),
        spares=st.integers(0, 1),
        priority=st.integers(0, 2),
    ),
    unique_by=lambda entry: entry.node,
)


@given(STOPS, st.integers(0, 5), st.integers(1, 4), st.integers(1, 3), st.randoms(use_true_random=False))
def test_rounds_match_a_reference_implementation(
    stops: list[DueNode], spares: int, parallel: int, per_rack: int, chance: random.Random
) -> None:
    def fits(together: list[DueNode]) -> bool:
        taken = [sum(entry.ranks + entry.spares for entry in together if entry.kind == kind) for kind in "xy"]
        racks = Counter(entry.rack for entry in together)
        return len(together) <= parallel and max(racks.values()) <= per_rack and max(taken) <= spares

    expected: dict[DueNode, int | None] = {}
    for stop in sorted(stops, key=order):
        rooms = (at for at in range(len(stops)) if fits([stop, *(s for s in expected if expected[s] == at)]))
        expected[stop] = next(rooms, None)
    shuffled = chance.sample(stops, len(stops))
    assert dict(rounds(shuffled, {"x": spares, "y": spares}, parallel, per_rack)) == expected


def scene(changes: dict[str, dict[str, Any]] | None = None, **more: Any) -> FleetView:
    statuses = {name: {"resets": ["renew", "reboot"], **(changes or {}).get(name, {})} for name in NAMES}
    return FleetView(NOW, fleet(**statuses), **{"policy": Policy(), **more})


def planned(view: FleetView, *others: Maintenance, **terms: Any) -> Maintenance:
    wanted = {"nodes": "n[1-4]", "window": "now+4h", "checkpoint_age_s": 0, **terms}
    return plan("m-1", Terms(**wanted), view, list(others))


def whys(made: Maintenance) -> dict[str, str]:
    return {entry.node: entry.why for entry in made.entries if entry.why}


def minutes(made: Maintenance) -> list[tuple[str, float | None]]:
    return [(entry.node, (entry.at_unix_s - NOW) / 60 if entry.at_unix_s else None) for entry in made.entries]


def test_the_spare_goes_first_and_one_spare_allows_one_at_a_time() -> None:
    made = planned(scene(), max_parallel=4, per_rack=4)
    assert (minutes(made), whys(made)) == ([("n4", 0), ("n1", 25), ("n2", 50), ("n3", 75)], {})


def test_a_weekly_window_without_time_for_a_node_means_the_next() -> None:
    weekly, needs_s = "Sat 02:00-06:00 UTC", 25 * 60
    assert window(weekly, utc("2027-01-09 05:35"), needs_s)[0] == utc("2027-01-09 02:00")
    assert window(weekly, utc("2027-01-09 05:36"), needs_s)[0] == utc("2027-01-16 02:00")


def test_nodes_that_do_not_fit_into_the_window_are_reported() -> None:
    made = planned(scene(), window="now+1h")
    assert whys(made) == dict.fromkeys(("n2", "n3"), "no time left in the window")
    assert "2 of 4 nodes" in made.notes[0]
    with pytest.raises(Refused, match="too little time left"):
        planned(scene(), window="now+20m")


def test_no_spare_in_the_rack() -> None:
    apart = {"n4": {"rack": "r2"}}
    assert "may move to another" in whys(planned(scene(apart)))["n1"]
    strict = planned(scene(apart, policy=Policy(require_same_rack=True)))
    assert whys(strict) == dict.fromkeys(NAMES[:3], "too few spares in its rack")


def test_only_for_lack_of_spares_a_job_with_a_range_shrinks_for_one_node_at_a_time() -> None:
    def with_range(view):
        protection = Protection(restarts=Restarts(used=0, most=9, attempt=0, sizes=Sizes(2, 3)))
        for name, node in view.nodes.items():
            ranks = [replace(rank, protection=protection) for rank in node.status.ranks]
            view.nodes[name] = replace(node, status=replace(node.status, ranks=ranks))
        return view

    assert not any(entry.shrinks for entry in planned(with_range(scene())).entries)
    made = planned(with_range(scene({"n4": {"spares": []}})), max_parallel=4, per_rack=4)
    assert sorted(minutes(made)) == [("n1", 0), ("n2", 25), ("n3", 50), ("n4", 0)]
    assert [entry.node for entry in made.entries if entry.shrinks] == ["n1", "n2", "n3"]
    assert "not bit-identical" in whys(made)["n1"]


def test_a_job_needs_a_fresh_checkpoint() -> None:
    def waits(age_s: float, state: str) -> bool:
        last = Saved(job="lm", step=1, t_unix_s=NOW - age_s, path="p", state=state)
        return "no checkpoint" in whys(planned(scene(saved={"lm": last}), checkpoint_age_s=600)).get("n1", "")

    assert [waits(60, "written"), waits(601, "written"), waits(60, "rejected")] == [False, True, True]


def test_nodes_held_by_others_or_running_unmovable_jobs_are_skipped() -> None:
    theirs = Reservation(name="bo", nodes=["n3"], start_unix_s=int(NOW), end_unix_s=int(NOW) + 86400)
    drained = SlurmNode(name="n1", state=State("IDLE", ("DRAIN",)), reason="bad cable", reason_by="bo")
    job = SlurmJob(id=7, name="x", user="bo", state="RUNNING", nodes=["n4"], priority=1, end_unix_s=None)
    cordon = {"cordoned": True, "cordon_owner": "nhc", "cordon_reason": "fan"}
    reasons = whys(
        planned(scene({"n2": cordon}, scheduling=SlurmView([drained], [theirs]), workloads=[workload(job)]))
    )
    for name, part in zip(NAMES, ("bad cable", "cordoned by nhc", "reservation bo", "job 7"), strict=True):
        assert part in reasons[name]


def test_a_drain_made_through_gridctl_by_an_operator_is_respected() -> None:
    def drained(name: str, why: str) -> SlurmNode:
        return SlurmNode(name=name, state=State("IDLE", ("DRAIN",)), reason=reason_of("bo", why, ""))

    view = scene(scheduling=SlurmView([drained("n1", "do not touch"), drained("n2", "cordoned: a swap")]))
    assert list(whys(planned(view))) == ["n1"]


def test_no_node_joins_the_pool_for_a_job_that_has_ended() -> None:
    entry = MaintenanceEntry(node="n2", jobs=["lm"], allocations=["7"])
    over = scene({name: {"ranks": []} for name in NAMES}, holds=True)
    assert rejoins_pool(scene(holds=True), entry)
    assert not rejoins_pool(over, entry)
    assert rejoins_pool(over, replace(entry, pooled=True))


def deferred_incident(node: str, saved_gpu_h: float, asked: str) -> Incident:
    ways = [{"action": a, "cost": {"gpu_h": h}} for a, h in (("watch", saved_gpu_h + 1), ("swap_now", 1))]
    about = {"id": f"i-{node}", "kind": "ecc", "state": "open", "title": "ecc", "opened_unix_s": NOW}
    choice = {"action": "swap_in_window", "alternatives": ways}
    return Incident(**about, node=node, job="lm", choice=choice, findings=[{"action": asked}])


def test_deferred_work_goes_into_the_next_window_ordered_by_cost_per_gpu_hour_saved() -> None:
    view = scene(
        incidents=[
            deferred_incident("n1", 2, "reset_gpu_before_reuse"),
            deferred_incident("n3", 50, "reset_gpu_before_reuse"),
        ]
    )
    made = planned(view, nodes="n4")
    assert [(entry.node, entry.work) for entry in made.entries] == [
        ("n3", "reboot"),
        ("n1", "reboot"),
        ("n4", "command"),
    ]
    assert [entry.node for entry in planned(view, nodes="n4", deferred=False).entries] == ["n4"]
    later = planned(view, replace(made, state="scheduled"), nodes="n2", window="2030-01-01 02:00-06:00 UTC")
    assert [entry.node for entry in later.entries] == ["n2"]


def test_routine_service_does_not_replace_deferred_work() -> None:
    view = scene(
        incidents=[
            deferred_incident("n1", 2, "reset_gpu_before_reuse"),
            deferred_incident("n2", 1, "inspect_cable"),
        ]
    )
    works = [(entry.node, entry.work, entry.renews) for entry in planned(view, nodes="n[1-2]").entries]
    assert works == [("n1", "reboot", True), ("n2", "evict", False)]
    assert {entry.work for entry in planned(view, nodes="n[1-2]", work="repair").entries} == {"repair"}


def test_windows_that_overlap_share_no_node() -> None:
    first = replace(planned(scene(), nodes="n[1-2]"), state="running")
    with pytest.raises(Refused, match="m-1 covers n2 at that time"):
        planned(scene(), first, nodes="n[2-3]")
    assert "count against the limits of each" in planned(scene(), first, nodes="n3").notes[-1]
    assert planned(scene(), first, nodes="n2", window="2030-01-01 02:00-06:00 UTC").entries


@given(st.floats(0, 100_000))
def test_the_tiers_add_up_to_the_soak(soak_s: float) -> None:
    loads_s = [seconds for _, seconds in acceptance.tiers(soak_s)]
    assert (loads_s[0], sum(loads_s)) == (0, pytest.approx(soak_s))
    assert max(loads_s) <= acceptance.LOAD_S_MAX


@pytest.mark.parametrize(
    ("after", "fault"),
    [
        ({"ecc_dbe_total": 4, "ecc_sbe_total": 15}, ""),
        ({"ecc_dbe_total": 5, "ecc_sbe_total": 5}, "ecc_dbe went from 4 to 5"),
        ({"ecc_dbe_total": 4, "ecc_sbe_total": 16}, "ecc_sbe went from 5 to 16"),
        ({"ecc_dbe_total": 0, "ecc_sbe_total": 5}, "ecc_dbe went from 4 to 0"),
        ({"ecc_sbe_total": 5}, "ecc_dbe is no longer reported"),
        ({"ecc_dbe_total": 4, "ecc_sbe_total": 5, "remap_pending": 1}, "remap_pending is 1"),
    ],
)
def test_counters_under_load(after: dict[str, float], fault: str) -> None:
    report = LoadReport(0, "", {"gpu:0": {"ecc_dbe_total": 4, "ecc_sbe_total": 5}}, {"gpu:0": after})
    assert list(acceptance.faults(report, 1)) == [f"gpu:0: {fault}"] * bool(fault)


def test_a_gpu_without_telemetry_fails_acceptance() -> None:
    silent = LoadReport(0, "", {"gpu:0": {"temp_c": 40}}, {})
    assert list(acceptance.faults(silent, 1)) == ["0 of 1 GPU reporting", "gpu:0 stopped reporting"]


def test_a_replacement_is_known_by_its_serials() -> None:
    before = {"chassis": "SN1", "gpu:0": "A", "gpu:1": "B"}
    hardware = {"chassis": "SN4", "gpu:0": "Z"}
    case = QuarantineCase(node="n9", reason="", since_unix_s=0, due_unix_s=0, hardware=hardware, incidents=[])
    assert not not_replaced("n1", before, {**before, "gpu:1": "C"}, [case])
    assert "same machine" in not_replaced("n1", before, {**before, "gpu:0": "B", "gpu:1": "A"}, [case])
    assert "comes from n9" in not_replaced("n1", before, {**before, "gpu:1": "Z"}, [case])
    assert "no serial" in not_replaced("n1", {}, {}, [])
    assert list(renamed([case], fleet())) == ["n4"]
    assert not renamed([case], fleet(n3={"serial": "SN4"})), "a duplicate serial is a vendor placeholder"


def test_a_node_that_is_skipped_still_shows_its_jobs() -> None:
    made = planned(scene({"n1": {"resets": []}}), nodes="n[1-2,4]")
    assert "no command `renew`" in whys(made)["n1"]
    found = {entry.node: (entry.jobs, entry.ranks) for entry in made.entries}
    assert found == {"n1": (["lm"], 1), "n2": (["lm"], 1), "n4": ([], 0)}


def test_a_blocker_that_has_passed_is_gone_and_one_that_remains_is_current() -> None:
    def cordon(reason: str) -> dict[str, Any]:
        return {"cordoned": True, "cordon_owner": "nhc", "cordon_reason": reason}

    def shown(now: FleetView | None) -> Maintenance:
        async def survey() -> FleetView:
            if now is None:
                raise Refused("slurm-away", "squeue does not answer")
            return now

        rechecked = asyncio.run(Blockers(survey).recheck(made))
        return with_entries(made, [up_to_date(entry, rechecked) for entry in made.entries])

    made = planned(scene({"n2": cordon("fan")}), checkpoint_age_s=600)
    assert sum(entry.blocked for entry in made.entries) == 3
    assert "unlikely" in made.notes[0]
    saved = {"lm": Saved(job="lm", step=1, t_unix_s=NOW, path="p", state="written")}
    clear = shown(scene(saved=saved))
    assert (whys(clear), clear.notes, clear.digest) == ({}, made.notes[1:], made.digest)
    assert all(entry.at_unix_s and not entry.blocked for entry in clear.entries)
    assert whys(shown(scene({"n2": cordon("cable")}, saved=saved))) == {"n2": "cordoned by nhc: cable"}
    assert whys(shown(None))["n1"].startswith("when planned: lm has no checkpoint")
