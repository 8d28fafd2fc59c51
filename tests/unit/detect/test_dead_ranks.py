"""A stalled job is reported once, with advice on what to do."""

from collections.abc import Set
from typing import Any

import msgspec
from hypothesis import given
from hypothesis import strategies as st

from gridctl.detect.job.dead_ranks import ENDED, REPLACED, RESUMED, StalledJobs
from gridctl.model.fleet import Job, Rank, jobs
from gridctl.model.health.findings import Decision, Finding
from support.samples.runbook_world import fleet, rank


def test_each_rank_death_is_reported_once() -> None:
    standing = {
        name: {"ranks": [rank(i, state="standing", ward=(i - 1) % 3)]} for name, i in (("n1", 0), ("n3", 2))
    }
    dead = fleet(**standing, n2={"ranks": [rank(1, state="lost")]})
    update = StalledJobs().update
    found, decided = update(jobs(dead.values()), 1.0)
    assert (decided.node, decided.decision) == ("n2", "swap_now")
    assert (found.node, found.kind, found.severity) == ("n2", "rank_died", "critical")
    assert "stalled at step 50: ranks 0, 2" in found.why[0]
    assert not list(update(jobs(dead.values()), 2.0))
    later = {name: {"ranks": [rank(i, state="standing", step=70)]} for name, i in (("n1", 0), ("n3", 2))}
    new = {"ranks": [rank(1, state="lost", session="new")]}
    assert len(list(update(jobs(fleet(**later, n2=new).values()), 3.0))) == 2


def test_a_second_death_at_the_same_step_is_blamed_on_the_application() -> None:
    update = StalledJobs().update
    for epoch, reported in ((0, 2), (1, 1)):
        others = {
            name: {"ranks": [rank(i, state="standing", epoch=epoch)]} for name, i in (("n1", 0), ("n3", 2))
        }
        dead = fleet(**others, n2={"ranks": [rank(1, state="lost", epoch=epoch, session=f"s1.{epoch}")]})
        outputs = list(update(jobs(dead.values()), 1.0 + epoch))
        assert len(outputs) == reported
    assert outputs[0].fault == "app"
    assert "a process already died at step" in outputs[0].why[-1]


def test_a_training_or_unknown_job_is_not_reported() -> None:
    assert not list(StalledJobs().update(jobs(fleet().values()), 1.0))
    assert not list(StalledJobs().update(jobs(fleet(n2={"ranks": [rank(1, state="lost")]}).values()), 1.0))


def job(state: str, step: int = 9, dead: Set[int] = frozenset(), run: str = "a", **more: Any) -> Job:
    """Build a job with four ranks on n0..n3. A replaced rank has its generation in its session name."""
    epoch, moved = more.pop("epoch", 0), more.pop("moved", {})
    ranks = [
        Rank(
            job=more.get("name", "lm"),
            rank=r,
            node=f"n{r}",
            session=f"{run}{r}.{moved.get(r, 0)}",
            pid=1,
            epoch=epoch,
            step=step,
            state="lost" if r in dead else state,
        )
        for r in range(4)
    ]
    return Job(name=more.get("name", "lm"), world_size=4, epoch=epoch, step=step, ranks=ranks, state=state)


def reported(outputs: list[Finding | Decision]) -> list[tuple[str, str, str]]:
    return [(type(out).__name__, out.node, out.job) for out in outputs]


DIED_1 = [("Finding", "n1", "lm"), ("Decision", "n1", "lm")]


def test_a_rerun_with_the_same_name_that_dies_at_the_same_step_is_reported() -> None:
    for between in ([], [job("training", 3)], [job("training", 3, run="b")]):
        standing = StalledJobs()
        assert reported(standing.update([job("standing", dead={1})], 1.0)) == DIED_1
        standing.update([], 2.0)
        standing.update(between, 3.0)
        assert reported(standing.update([job("standing", dead={1}, run="b")], 4.0)) == DIED_1
    standing = StalledJobs()
    standing.update([job("standing", dead={1})], 1.0)
    assert reported(standing.update([job("standing", dead={1}, run="b")], 2.0)) == DIED_1
    assert standing.outcome("lm", "n1") == ENDED, "the outcome of the previous run"


def test_a_second_death_during_a_replacement_is_reported() -> None:
    standing = StalledJobs()
    standing.update([job("standing", dead={1})], 1.0)
    assert reported(standing.update([job("standing", dead={1, 3})], 2.0)) == [
        ("Finding", "n3", "lm"),
        ("Decision", "n3", "lm"),
    ]
    assert [found.node for found in standing.findings("n1") + standing.findings("n3")] == ["n1", "n3"]
    back = job("standing", 9, {3}, epoch=1, moved={1: 1})
    assert standing.update([back], 3.0) == []
    assert standing.findings("n1") == []
    assert [standing.outcome("lm", node) for node in ("n1", "n3")] == [REPLACED, ""]


def test_further_deaths_at_a_repeatedly_fatal_step_are_left_to_the_operator() -> None:
    standing = StalledJobs()
    standing.update([job("standing", dead={1})], 1.0)
    standing.update([job("training", epoch=1, moved={1: 1})], 2.0)
    both = [
        *standing.update([job("standing", dead={1}, epoch=1, moved={1: 1})], 3.0),
        *standing.update([job("standing", dead={1, 2}, epoch=1, moved={1: 1})], 4.0),
    ]
    assert [(type(out), out.node) for out in both] == [(Finding, "n1"), (Finding, "n2")]
    assert all("a process already died at step" in out.why[-1] for out in both)
    assert standing.warnings("lm") == [both[0].why[-1]]
    assert standing.warnings("other") == []
    standing.update([job("training", 12, epoch=2, moved={1: 2, 2: 2})], 5.0)
    assert reported(standing.update([job("standing", 12, {1}, epoch=2, moved={1: 2, 2: 2})], 6.0)) == DIED_1
    assert standing.warnings("lm") == []


def test_two_jobs_on_one_node_are_tracked_separately() -> None:
    standing = StalledJobs()
    other = job("standing", dead={1}, run="x", name="other")
    decisions = [
        out for out in standing.update([job("standing", dead={1}), other], 1.0) if isinstance(out, Decision)
    ]
    assert {decision.job for decision in decisions} == {"lm", "other"}
    standing.update([job("training", epoch=1, moved={1: 1}), other], 2.0)
    assert [standing.is_pending(decision) for decision in decisions] == [False, True]
    assert (standing.outcome("lm", "n1"), standing.outcome("other", "n1")) == (RESUMED, "")


def test_outcomes_of_a_stalled_job() -> None:
    for now, outcome in (
        ([job("standing", dead={1})], ""),
        ([job("unknown", dead={1})], ""),
        ([job("training", epoch=1, moved={1: 1})], RESUMED),
        ([job("lost", dead={1})], ENDED),
        ([job("finished", epoch=1, moved={1: 1})], ENDED),
        ([job("incomplete", run="b", dead={0, 1, 2, 3})], ENDED),
        ([], ENDED),
    ):
        standing = StalledJobs()
        standing.update([job("standing", dead={1})], 1.0)
        standing.update(now, 2.0, all_reported=False)  # an unresponsive node blocks nothing
        assert standing.outcome("lm", "n1") == outcome, now
    for now in ([], [job("lost", dead={1})]):
        standing = StalledJobs()
        standing.update(now, 1.0, all_reported=False)
        assert standing.outcome("lm", "n1") == "", "a newly started controller does not know yet"


def test_a_process_that_was_presumed_dead_and_returned_can_die_again() -> None:
    standing = StalledJobs()
    standing.update([job("standing", dead={1})], 1.0)
    standing.update([job("standing")], 2.0)
    assert reported(standing.update([job("standing", dead={1})], 3.0)) == DIED_1


@given(st.lists(st.tuples(st.sampled_from(["dies", "back", "ends"]), st.integers(0, 3)), max_size=20))
def test_no_death_is_missed_or_reported_twice(moves: list[tuple[str, int]]) -> None:
    """Compare with a model: each death is reported once, as long as a rank of the run survives."""
    standing, dead, holders, run, epoch, step = StalledJobs(), set[int](), dict[int, int](), 0, 0, 1
    for what, number in moves:
        fresh: set[int] = set()
        if what == "dies" and len(dead | {number}) < 4:
            fresh, dead = {number} - dead, dead | {number}
        elif what == "back" and dead:
            epoch, step = epoch + 1, step + 1
            holders, dead = holders | dict.fromkeys(dead, epoch), set()
        elif what == "ends":
            run, epoch, dead, holders = run + 1, 0, set(), {}
        now = job("standing" if dead else "training", step, dead, f"r{run}.", epoch=epoch, moved=holders)
        outputs = standing.update([now], 1.0)
        assert reported(outputs) == [(kind, f"n{r}", "lm") for kind in ("Finding", "Decision") for r in fresh]
        assert {found.node for r in range(4) for found in standing.findings(f"n{r}")} == {
            f"n{r}" for r in dead
        }


def test_a_rank_on_a_silent_node_is_reported_without_a_decision() -> None:
    def silent(state: str) -> Job:
        found = job("standing")
        ranks = [msgspec.structs.replace(r, state=state) if r.rank == 1 else r for r in found.ranks]
        return msgspec.structs.replace(found, ranks=ranks)

    standing = StalledJobs()
    (found,) = standing.update([silent("unknown")], 1.0)
    assert isinstance(found, Finding)
    assert (found.kind, found.node, found.fault) == ("rank_silent", "n1", "monitor")
    assert standing.update([silent("unknown")], 2.0) == []
    assert standing.findings("n1") == [found]
    died = standing.update([silent("lost")], 3.0)
    assert [(type(out), out.kind) for out in died] == [(Finding, "rank_died"), (Decision, "rank_died")]
    assert standing.update([silent("unknown")], 4.0) == [], "its agent restarts"
    assert [item.kind for item in standing.findings("n1")] == ["rank_silent"]
    assert standing.update([silent("lost")], 5.0) == []
    assert [item.kind for item in standing.findings("n1")] == ["rank_died"]


@given(st.integers(0, 4), st.sampled_from(["finished", "lost"]), st.sampled_from([3, 900]))
def test_an_earlier_run_of_the_same_name_holds_no_rank(epoch: int, end: str, step: int) -> None:
    earlier = {
        "n4": {"ranks": [rank(n, session=f"old{n}", state=end, epoch=epoch, step=step) for n in range(3)]}
    }
    (job,) = jobs(fleet(**earlier).values())
    assert (job.state, [item.session for item in job.ranks]) == ("training", ["s0", "s1", "s2"])
    states = enumerate(("standing", "lost", "standing"))
    (job,) = jobs(
        fleet(**earlier, **{f"n{n + 1}": {"ranks": [rank(n, state=item)]} for n, item in states}).values()
    )
    assert (job.state, [item.session for item in job.ranks]) == ("standing", ["s0", "s1", "s2"])


def test_a_job_whose_survivors_were_replaced_unseen_has_not_ended() -> None:
    stalls = StalledJobs()
    stalls.update([job("standing", dead={1})], 1.0)
    stalls.update([job("training", epoch=2, moved=dict.fromkeys(range(4), 2))], 2.0)
    assert stalls.outcome("lm", "n1") == RESUMED
