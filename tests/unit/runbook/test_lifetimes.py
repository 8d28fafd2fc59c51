"""When a scheduler's word ends a job, and when ranks must leave or stop ahead of it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gridagent.wire import Checkpointing, Protection, Saving, Schedule, Seat
from gridagent.wire.preemption import Preemption
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.fleet import jobs
from gridctl.runbook import lifetimes
from support.samples.runbook_world import NOW, node, rank, status

OWN, BORROWED = Seat("7", home="7"), Seat("9", home="7", borrowed=True)
RUNNING = Allocation(scheduler="Slurm", id="7", start_unix_s=NOW - 3600, end_unix_s=NOW + 7200, grace_s=30)
CANCELLED = replace(RUNNING, state="ended", why="was cancelled", on_purpose=True, is_certain=True)
GONE = replace(RUNNING, state="ended", why="has ended", end_unix_s=NOW - 1)
DEAD = {"state": "lost", "connected": False}
SIGNALLED = {"protection": Protection(preemption=Preemption("it has received SIGTERM", NOW))}


def world(*changes):
    """Rank 2 has moved to a spare of another allocation."""
    ranks = [
        rank(number, **{"seat": seat, "t_step_unix_s": NOW} | more)
        for number, (seat, more) in enumerate(zip((OWN, OWN, BORROWED), (*changes, {}, {}, {}), strict=False))
    ]
    nodes = {f"n{one.rank + 1}": node(status(f"n{one.rank + 1}", ranks=[one])) for one in ranks}
    return jobs(nodes.values())[0], nodes


@pytest.mark.parametrize(
    ("found", "changes", "was_running", "why"),
    [
        (RUNNING, (), True, None),
        (RUNNING, (DEAD,), True, None),
        (RUNNING, (DEAD, DEAD), True, None),  # crashes are recovered from
        (RUNNING, (SIGNALLED,), True, None),
        (RUNNING, (SIGNALLED, SIGNALLED), True, "its launcher was ended"),
        (None, (SIGNALLED, SIGNALLED), False, "its launcher was ended"),
        (None, (DEAD,), False, None),
        (CANCELLED, (), True, "Slurm job 7 was cancelled"),
        (CANCELLED, (DEAD, DEAD), False, "Slurm job 7 was cancelled"),
        (CANCELLED, (), False, None),  # SLURM_JOB_ID was left over in somebody's shell
        (GONE, (), True, None),
        (GONE, (DEAD,), True, "Slurm job 7 has ended"),
        (replace(GONE, end_unix_s=NOW - 600), (DEAD,), True, None),  # it has trained on without it
        (replace(RUNNING, requeues=1), (), True, "Slurm job 7 was requeued"),
    ],
)
def test_what_ends_a_job(found, changes, was_running, why) -> None:
    job, nodes = world(*changes)
    end = lifetimes.end_of(job, {"7": found} if found else {}, nodes, was_running=was_running)
    assert (end and end.why) == why


def test_an_answer_about_the_start_before_does_not_end_a_requeued_job() -> None:
    job, nodes = world(*[{"seat": replace(OWN, requeues=1)}] * 3)
    assert lifetimes.end_of(job, {"7": CANCELLED}, nodes, was_running=True) is None


@pytest.mark.parametrize(
    ("left_s", "leaving"), [(0, []), (600, [2]), (1799, [2]), (1801, []), (7200, []), (9000, [])]
)
def test_a_rank_leaves_a_spare_that_ends_before_its_job(left_s, leaving) -> None:
    job, nodes = world()
    lent = replace(RUNNING, id="9", end_unix_s=left_s and NOW + left_s)
    found = list(lifetimes.departures(job, {"7": RUNNING, "9": lent}, nodes, NOW))
    assert [(one.rank, departure.deadline_unix_s) for one, departure in found] == [
        (number, NOW + left_s) for number in leaving
    ]


def test_a_signal_to_one_rank_is_a_notice_once_the_others_had_time_to_get_it_too() -> None:
    job, nodes = world(SIGNALLED)
    assert not list(lifetimes.departures(job, {}, nodes, NOW + 1))
    ((one, departure),) = lifetimes.departures(job, {}, nodes, NOW + lifetimes.SETTLE_S)
    assert (one.rank, departure.is_signal) == (0, True)


def saving(size_bytes, **tiers):
    order = Checkpointing("ab" * 4, "t", "0" * 64, Schedule(100, **tiers))
    return world(*[{"protection": Protection(stops=True, saving=Saving(order, size_bytes=size_bytes))}] * 3)[
        0
    ]


def test_a_grace_time_that_is_too_short_is_named_with_its_setting() -> None:
    assert lifetimes.grace_warning(saving(10**9), RUNNING) == ""
    assert "GraceTime" in lifetimes.grace_warning(saving(40 * 10**9), RUNNING)
    in_pods = replace(RUNNING, name="ml/lm")
    assert "terminationGracePeriodSeconds" in lifetimes.grace_warning(saving(40 * 10**9), in_pods)


def test_an_upload_that_a_rented_machine_may_not_finish_is_named_beforehand() -> None:
    assert "may get only 30 s" in lifetimes.grace_warning(saving(40 * 10**9, object_each=1), None)
    assert lifetimes.grace_warning(saving(10**8, object_each=1), None) == ""
    assert lifetimes.grace_warning(saving(40 * 10**9), None) == ""


@given(st.integers(60, 10**6), st.integers(0, 10**11))
def test_a_job_trains_for_half_of_its_limit_at_least_and_stops_in_time(limit_s, size_bytes) -> None:
    job, found = saving(size_bytes), replace(RUNNING, start_unix_s=1000, end_unix_s=1000 + limit_s)
    ahead_s = found.end_unix_s - lifetimes.stops_at_unix_s(job, found)
    assert min(limit_s / 2, lifetimes.stopping_s(job)) <= ahead_s <= limit_s / 2
