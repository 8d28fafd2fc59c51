"""Doubts and divergences, from the ranks' reports through a real journal to the digest."""

import math
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from gridagent.node.sessions.state import sessionless_rank, with_restarts
from gridagent.runner.restarts.levels import with_report
from gridagent.train.reporting.divergence import WeightWatch
from gridagent.wire import Protection
from gridagent.wire.levels import CHECKPOINT, LIVE, LevelReport, LevelStatus
from gridagent.wire.protection import BEGAN_AGAIN, NOT_IDENTICAL, Restarts
from gridagent.wire.runner import RunnerStatus
from gridctl.common.job_progress import JobProgress
from gridctl.control.incidents.digests import gather
from gridctl.control.runs.remarks import Remarker
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Job, Rank
from gridctl.model.policy import Policy
from gridctl.model.records import Audit, CheckpointRecord
from gridctl.notify.digest import lines
from gridctl.runbook.restart import giving_up
from support.services.nights import Night


class Site(Night):
    def __init__(self, home: Home) -> None:
        super().__init__(JournalState(home, "test"))
        nodes = {"n1": SimpleNamespace(skew_s=0.0, status=None)}
        self.fleet = SimpleNamespace(
            clock=self.state.clock,
            state=self.state,
            nodes=nodes,
            policy=Policy(),
            home=SimpleNamespace(job=None),
            read_only=False,
        )

    def tick(self, *, epoch: int = 1, **protection) -> None:
        """Each time with a new controller, which must not repeat its predecessor."""
        job = job_of(epoch=epoch, protection=Protection(**protection))
        with pytest.raises(StopIteration):
            Remarker(self.fleet, SimpleNamespace(jobs=[job])).tick().send(None)

    def digest(self) -> list[str]:
        return lines(gather(SimpleNamespace(**vars(self.fleet) | {"nodes": {}}), 0.0, 4e9, 4e9))


def job_of(epoch: int = 1, step: int = 9, **more) -> Job:
    about = {"job": "llm", "node": "n1", "session": "s", "pid": 1, "epoch": epoch, "step": step}
    ranks = [Rank(**about, rank=rank, state="training", t_step_unix_s=3e9, **more) for rank in range(2)]
    return Job(name="llm", world_size=2, epoch=epoch, step=step, ranks=ranks, state="training")


@pytest.fixture
def site(tmp_path):
    made = Site(Home.at(tmp_path))
    yield made
    made.state.close()


def test_a_doubt_is_journaled_once_outlasts_its_report_and_needs_nobody(site):
    site.tick()
    assert site.digest()[0] == "no faults"
    for doubts in (["x was reset"], ["x was reset"], []):
        site.tick(doubts=doubts)
    assert site.state.remarks.of("llm").doubts == ["x was reset"]
    assert site.digest()[0] == "llm is not bit-identical"
    assert site.digest()[-1].endswith("not bit-identical: x was reset")
    assert not list(site.state.incidents.open())
    assert not site.state.remarks.of("llm", tenant="another")
    site.tick(epoch=0)
    assert not site.state.remarks.of("llm"), "a new job of that name"


def test_a_recovery_with_a_doubt_is_never_proved(site):
    site.recovery("i-1")
    (name,) = site.state.runs
    site.note(
        "i-1", "compared", run=name, job="llm", repeats={"verdict": "identical", "text": "proved for 9"}
    )
    site.tick()
    assert "proved" in "".join(site.digest())
    plan = site.state.plan(site.state.run(name).plan)
    site.tick(epoch=plan.epoch_to, doubts=["x was reset"], restarts=Restarts(1, 9, 1))
    assert site.state.run(name).repeats == "not-checked"
    assert "proved" not in "".join(site.digest())


def test_going_back_to_before_a_difference_undoes_only_that_doubt(site):
    site.recovery("i-1")
    (name,) = site.state.runs
    site.note(
        "i-1", "compared", run=name, job="llm", repeats={"verdict": "differs", "text": "step 7 differs"}
    )
    site.tick(doubts=["x was reset"])
    assert site.state.remarks.of("llm").doubts == ["x was reset", "step 7 differs"]
    site.note("i-1", "compared", job="llm", undoes="differs")
    site.tick()
    assert site.state.remarks.of("llm").doubts == ["x was reset"]


def test_the_caveats_of_a_checkpoint_count_only_once_it_is_restored(site):
    notes = [f"{NOT_IDENTICAL}the loader has workers", "no loss was probed"]
    site.state.write(
        CheckpointRecord(job="llm", path="llm@5", step=5, state="failed", why="", rest={"notes": notes})
    )
    site.tick()
    assert not site.state.remarks.of("llm")
    site.state.write(
        Audit(what="checkpoint-restore", state="committed", id="llm@5", who="policy", rest={"session": "s"})
    )
    site.tick()
    assert site.state.remarks.of("llm").doubts == ["the loader has workers"]


def test_a_job_has_diverged_until_it_trains_with_sound_weights(site):
    site.tick(diverged="its weights are NaN")
    assert site.digest()[0] == "llm has diverged"
    site.tick()
    assert site.digest()[0] == "no faults"


def test_the_agent_passes_on_the_doubts_of_all_processes_below_a_wrapper_also_after_their_end():
    reports = [LevelReport(doubts=["a"]), LevelReport(framework="Trainer", doubts=["b", "a"])]
    level = with_report(LevelStatus(allowed=LIVE), [*reports, LevelReport(has_begun_again=True)])
    runner = RunnerStatus("llm", 1, "finished", 0, level=level, gone=True)
    rank = sessionless_rank(runner)
    assert rank.protection.doubts == ["a", "b", BEGAN_AGAIN]
    with_session = replace(rank, protection=Protection(doubts=["c"]))
    assert with_restarts(with_session, runner).protection.doubts == ["c", "a", "b", BEGAN_AGAIN]


@pytest.mark.parametrize(
    ("losses", "spoilt_step", "found_step"),
    [
        ([1.0, *[math.nan] * 30, 1.0], None, None),
        ([math.nan] * 9, 0, 2),
        ([1.0, 1.0, *[math.inf] * 9], 2, 4),
        ([math.nan] * 30, 6, 13),
        ([None] * 30, 6, 10),
    ],
    ids=["scaler", "no good step", "later", "after overflows", "no loss"],
)
def test_only_the_weights_show_a_divergence(losses, spoilt_step, found_step):
    now = SimpleNamespace(step=0)
    watch = WeightWatch(
        lambda: "w" * (spoilt_step is not None and now.step >= spoilt_step), lambda: now.step * 1.001
    )
    changes = [now.step for now.step, loss in enumerate(losses) if watch.step_ended(now.step, loss)]
    assert changes[:1] == ([] if found_step is None else [pytest.approx(found_step, abs=1)])


def test_a_rank_that_goes_back_to_sound_weights_has_not_diverged():
    spoilt = ["w"]
    watch = WeightWatch(lambda: "".join(spoilt))
    assert [watch.step_ended(step, math.nan) for step in range(7, 11)] == [False, False, True, False]
    spoilt.clear()
    assert (watch.step_ended(5, 1.0), watch.diverged) == (True, "")


@pytest.mark.parametrize(
    ("level", "has_session", "steps"),
    [(LIVE, None, 8), (CHECKPOINT, None, 7), (CHECKPOINT, True, 8), (LIVE, False, 7)],
)
def test_a_session_counts_its_steps_from_0_at_any_level(level, has_session, steps):
    assert JobProgress(step=7, level=level, has_session=has_session).steps_done == steps


@pytest.mark.parametrize(
    ("steps", "is_asked", "is_refused"), [(100, False, False), (900, False, True), (900, True, False)]
)
def test_a_restart_from_nothing_is_refused_after_long_training_unless_it_was_asked_for(
    steps, is_asked, is_refused
):
    runner = SimpleNamespace(is_of_gridctl_launch=True, of=SimpleNamespace(uses_all_restarts=is_asked))
    launch, job = SimpleNamespace(runners=[runner], reports=[]), job_of(step=steps, step_s_median=1.0)
    assert bool(giving_up.why_not_begin_again(launch, job)) == is_refused
    saved = SimpleNamespace(checkpoints=[SimpleNamespace(step=steps, shards=[SimpleNamespace(step_s=1.0)])])
    assert ("--protect restart" in giving_up.why_not_step_down(launch, None, saved)) == (steps == 900)
