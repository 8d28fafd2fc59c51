"""What a leader keeps of its job's progress, and what it says in the job's log."""

import dataclasses
import random
from itertools import pairwise

import pytest
from msgspec.structs import replace

from gridagent.wire import StepEntry
from gridctl.common.job_progress import JobProgress, Line, Point
from gridctl.launch import progress
from gridctl.launch.progress import POINTS_MAX, ControllerView, FaultAnnouncer
from gridctl.model.display.digest import FAILED_AGAIN, GAVE_UP, RECOVERED, Digest, FaultRecord
from gridctl.model.fleet import Job

T0 = 1_800_000_000.0
JOB = Job(name="train", world_size=2, epoch=0, step=1, ranks=[], state="training")
KILL = FaultRecord(t_unix_s=T0 + 5, incident="i-1", job="train", node="n", what="rank 1 was killed")
NOTICED = replace(KILL, is_taken_up=False)
BEGUN = progress.begun(JobProgress(), 1, Line(), T0)


def look(after_s, *faults, steps=()):
    digest = Digest(since_unix_s=T0, until_unix_s=T0 + after_s, summary="", faults=list(faults))
    return ControllerView(T0 + after_s, digest, JOB, False, steps)


def told(announcer, state, one, is_last=False):
    return announcer.take(progress.advanced(state, one), one, is_last=is_last)


def test_a_fault_is_told_when_it_is_seen_and_when_its_cost_is_known_also_by_a_next_leader():
    state, lines = told(FaultAnnouncer(T0), BEGUN, look(6, KILL))
    assert [line.partition(": ")[2] for line in lines] == ["rank 1 was killed; gridctl is recovering the job"]
    successor = FaultAnnouncer(T0)
    going = replace(KILL, t_unix_s=T0 + 4, outcome=RECOVERED, rung="snapshot", stalled_s=1.0, steps_lost=9)
    state, lines = told(successor, state, look(8, going))
    assert lines == []
    state, (line,) = told(successor, state, look(9, replace(going, lost_s=2.5)))
    assert "it cost 2.5 s and 9 steps" in line
    assert "incident report i-1" in line
    assert told(FaultAnnouncer(T0), state, look(10, replace(going, lost_s=2.5)))[1] == []
    assert state.lost_s == 2.5


def test_a_recovery_that_fails_again_is_taken_back_in_the_log_and_on_the_jobs_page():
    announcer = FaultAnnouncer(T0)
    recovered = replace(KILL, outcome=RECOVERED, rung="restart", lost_s=2.5)
    state, _ = told(announcer, BEGUN, look(8, recovered))
    state, (line,) = told(announcer, state, look(9, replace(recovered, outcome=FAILED_AGAIN)))
    assert "has come back: failed again before any progress" in line
    assert "recovered" not in state.marks[-1].result
    assert told(announcer, state, look(10, replace(recovered, outcome=FAILED_AGAIN)))[1] == []


def test_a_death_that_the_peers_notice_first_is_told_once_with_its_cause():
    announcer = FaultAnnouncer(T0)
    state, lines = told(announcer, BEGUN, look(6, replace(NOTICED, what="a rank died on n")))
    assert lines == []
    state, (line,) = told(announcer, state, look(7, replace(KILL, rung="restart")))
    assert "rank 1 was killed" in line
    assert [mark.text for mark in state.marks] == ["rank 1 was killed"]
    assert told(announcer, state, look(8, replace(KILL, rung="restart")))[1] == []


def test_two_deaths_that_one_recovery_takes_up_are_one_fault():
    announcer = FaultAnnouncer(T0)
    state, _ = told(announcer, BEGUN, look(6, NOTICED, replace(NOTICED, incident="i-2")))
    state, lines = told(announcer, state, look(7, replace(KILL, rung="restart")))
    assert (len(lines), [mark.incident for mark in state.marks]) == (1, ["i-1"])


@pytest.mark.parametrize(("after_s", "is_last"), [(16, False), (7, True)])
def test_a_fault_that_no_recovery_takes_up_is_told_all_the_same(after_s, is_last):
    announcer = FaultAnnouncer(T0)
    state, _ = told(announcer, BEGUN, look(6, NOTICED))
    _, (line,) = told(announcer, state, look(after_s, NOTICED), is_last)
    assert line.endswith("rank 1 was killed; gridctl is recovering the job")


def test_a_long_way_back_is_told_as_at_least_the_stall():
    announcer, going = (
        FaultAnnouncer(T0),
        replace(KILL, outcome=RECOVERED, rung="restart", stalled_s=8.0, steps_lost=900),
    )
    state, _ = told(announcer, BEGUN, look(10, going))
    state, (line,) = told(announcer, state, look(40, going))
    assert "at least 8.0 s and 900 steps" in line
    state, lines = told(announcer, state, look(99, replace(going, lost_s=95.0)))
    assert (lines, "at least" in state.marks[-1].result) == ([], False), "the job's page has the last word"


def test_neither_a_fault_that_is_given_up_nor_one_of_an_earlier_start_is_called_over():
    assert len(told(FaultAnnouncer(T0), BEGUN, look(6, replace(KILL, outcome=GAVE_UP)), is_last=True)[1]) == 1
    state, lines = told(FaultAnnouncer(T0 + 100), BEGUN, look(101, replace(KILL, outcome="ended")))
    assert (lines, len(state.marks)) == ([], 1)


def test_a_stall_counts_from_its_fault_and_not_from_the_look_before():
    state = BEGUN
    for after_s in (6, 7):
        state = progress.advanced(state, dataclasses.replace(look(after_s, KILL), is_stalled=True))
    assert state.lost_s == 2
    assert progress.advanced(state, look(8, replace(KILL, outcome=RECOVERED, lost_s=2.5))).lost_s == 2.5


def test_the_time_between_two_starts_is_not_counted():
    state = progress.advanced(BEGUN, look(50))
    state = progress.begun(state, 2, Line(), T0 + 100)
    assert progress.advanced(state, look(110)).ran_s == 60


def test_going_back_is_marked_and_a_step_is_taken_once():
    steps = [StepEntry(step, T0 + 1 + at, 1.0, 0.5) for at, step in enumerate((1, 2, 3, 2, 3))]
    state = progress.advanced(progress.advanced(BEGUN, look(3, steps=steps[:3])), look(5, steps=steps))
    assert [point.step for point in state.curve] == [1, 2, 3, 2, 3]
    assert [mark.text for mark in state.marks] == ["the job went back from step 3 to 2"]


@pytest.mark.parametrize("seed", range(5))
def test_a_long_curve_stays_small_and_even(seed):
    chance, curve, ran_s = random.Random(seed), [], 0.0
    for step in range(0, 20_000, 20):
        points = [Point(ran_s := ran_s + chance.uniform(0.05, 0.3), step + at, 1.0) for at in range(20)]
        curve = progress.thinned([*curve, *points])
        assert len(curve) <= POINTS_MAX
        assert curve[-1] == points[-1]
    assert curve[0].step == 0
    assert max(b.ran_s - a.ran_s for a, b in pairwise(curve)) < ran_s / 70


def test_a_stall_that_nothing_recovers_is_lost_time_and_only_a_lower_bound():
    stalled = dataclasses.replace(look(60, replace(KILL, outcome=GAVE_UP)), is_stalled=True)
    state = progress.advanced(progress.advanced(BEGUN, look(5)), stalled)
    assert (state.ran_s, state.lost_s) == (60, 55)
    unsettled = replace(KILL, outcome=RECOVERED, rung="restart", stalled_s=8.0, steps_lost=900)
    assert progress.advanced(BEGUN, look(20, unsettled)).may_have_lost_more
    continued = progress.begun(state, 2, Line(), T0 + 100)
    assert progress.advanced(continued, look(110, replace(KILL, outcome="ended"))).may_have_lost_more
