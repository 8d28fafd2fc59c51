"""All ranks repeat an aborted step, or all apply it, and the job stays bit-identical."""

import signal
from dataclasses import replace

import msgspec
import pytest

from gridagent.wire import RankStatus, SessionReport
from support.fleets.agents import DEADLINE_S, Agent, wait_for
from support.fleets.fleet import Job, Run, TrainingFleet, assert_same
from support.fleets.standbys import MOMENTS
from support.marks import in_full, in_rotation


def disturbed(job: Job, *words: str, **environment: str) -> Job:
    """The same training with its steps as attempts."""
    args = (*job.args, "attempt", *words)
    return replace(job, args=args, env=tuple(environment.items()))


def test_broken_process_groups_lose_no_step_and_stay_bit_identical(trained: TrainingFleet) -> None:
    """BatchNorm, dropout, clipping, a schedule. At each moment rank 1's groups break, and later rank 0's."""
    job = Job("ddp")
    places = [(moment, rank) for rank in (1, 0) for moment in MOMENTS]
    faults = [f"fault=drop:{moment}:{3 + 2 * turn}:{rank}" for turn, (moment, rank) in enumerate(places)]
    run = trained.start(disturbed(job, "regroup", *faults), hold=None)
    assert_same(run, run.finish(), trained.control(job))
    for rank in range(3):
        log = (run.folder / f"rank-{rank}.log").read_text()
        assert log.count(f"rank {rank} is blocked") == len(faults), log


@pytest.mark.parametrize("moment", [*in_full("backward"), *in_rotation("voted", "forward", "vote")])
def test_accumulation_clipping_and_a_grad_scaler(trained: TrainingFleet, moment: str) -> None:
    """An accumulation window has three batches and may span two epochs; one step overflows."""
    job = Job("mixed", steps=24)
    faults = [f"fault=drop:{moment}:{step}:{rank}" for step, rank in ((3, 1), (10, 2), (14, 0))]
    run = trained.start(disturbed(job, "regroup", *faults), hold=None)
    assert_same(run, run.finish(), trained.control(job))


@pytest.mark.rotating
@pytest.mark.parametrize("args", [("between",), *in_rotation(((),))], ids=str)
def test_a_step_left_before_its_backward_pass_is_repeated_under_no_sync(
    trained: TrainingFleet, args: tuple[str, ...]
) -> None:
    job = Job("unsynced", args, steps=16)
    run = trained.start(disturbed(job, "regroup", "fault=drop:synced:9:1"), hold=None)
    assert_same(run, run.finish(), trained.control(job))


@pytest.mark.rotating
@pytest.mark.parametrize("args", [(), ("swallowing",)], ids=str)
def test_an_aborted_backward_pass_stops_early(trained: TrainingFleet, args: tuple[str, ...]) -> None:
    job = Job("deep", args, steps=16, script="reducers.py")
    run = trained.start(disturbed(job, "regroup", "fault=drop:backward:9:1"), hold=None)
    assert_same(run, run.finish(), trained.control(job))
    assert "rank 1 is blocked" in run.logs()
    assert len((run.folder / "ends-1.txt").read_text()) == job.steps


@pytest.mark.rotating
@pytest.mark.parametrize(("args", "moment"), [((), "start"), (("norm",), "buffers")], ids=str)
def test_a_step_that_is_aborted_at_its_start_computes_nothing(
    trained: TrainingFleet, args: tuple[str, ...], moment: str
) -> None:
    job = Job("counted", args, steps=16, script="reducers.py")
    run = trained.start(disturbed(job, "regroup", f"fault=drop:{moment}:9:1"), hold=None)
    assert_same(run, run.finish(), trained.control(job))
    assert "rank 1 is blocked" in run.logs()
    assert len((run.folder / "forwards-1.txt").read_text()) == job.steps


@pytest.mark.rotating
def test_a_replica_that_is_frozen_in_the_aborted_step_is_left_alone(
    trained: TrainingFleet,
) -> None:
    job = Job("adversarial", steps=16, script="reducers.py")
    run = trained.start(disturbed(job, "regroup", "fault=drop:backward:9:1"), hold=None)
    assert_same(run, run.finish(), trained.control(job))
    assert (run.folder / "rank-1.log").read_text().count("rank 1 is blocked") == 1


KINDS = [
    *in_full(Job("fsdp")),
    *in_rotation(
        Job("ddp", ("torchdata",), steps=24),
        Job("scaler", ("float16",), steps=24),
        Job("late_group", ("3",), steps=24),  # the script itself reduces within the step
        Job("twice", steps=24, script="reducers.py"),
        Job("seldom", steps=24, script="reducers.py"),
        Job("compiled", steps=24, script="reducers.py"),
        Job("ema", steps=24),
        Job("buckets", steps=24),
        Job("two_ddp", steps=24),
        Job("unused", steps=24),
        Job("static", steps=24),
        Job("functional", steps=24),  # collectives from C++, which are the script's own
    ),
]


@pytest.mark.parametrize("job", KINDS, ids=lambda job: "-".join((job.kind, *job.args)))
def test_aborted_steps_are_repeated_in_every_kind_of_training(trained: TrainingFleet, job: Job) -> None:
    faults = ("fault=drop:start:9:1", "fault=drop:late:15:2", "fault=drop:voted:18:0")
    run = trained.start(disturbed(job, "regroup", *faults), hold=None)
    assert_same(run, run.finish(), trained.control(job))


def status_of(agent: Agent, job: str) -> RankStatus:
    (found,) = [rank for rank in agent.client().status().ranks if rank.job == job]
    return found


def kill(trained: TrainingFleet, job: Job, moment: str, **environment: str) -> Run:
    """Rank 1 kills itself in step 9."""
    run = trained.start(disturbed(job, f"fault=kill:{moment}:9:1", **environment), hold=None)
    assert run.ranks.pop(1).process.wait(DEADLINE_S) == -signal.SIGKILL
    return run


def wait_stalled(run: Run) -> None:
    for holder in run.ranks.values():
        agent = holder.agent
        wait_for("the rank stalls", lambda agent=agent: status_of(agent, run.name).state == "standing")


@pytest.mark.parametrize(
    ("moment", "world"),
    [
        ("tail", 4),
        *in_rotation(("start", 3), ("vote", 3), ("backward", 3), ("voted", 3)),
        *in_rotation(("forward", 4), ("late", 4), ("memory", 4)),
    ],
)
def test_survivors_of_a_killed_rank_stall_and_exit_if_it_is_not_replaced(
    trained: TrainingFleet, moment: str, world: int
) -> None:
    """With four ranks, one is not a neighbour of the dead one. None waits for the group's timeout."""
    run = kill(trained, Job("ddp", world=world, steps=24), moment, GRIDAGENT_HOLD_S="6", ZOO_TIMEOUT_S="3600")
    wait_stalled(run)
    statuses = [status_of(holder.agent, run.name) for holder in run.ranks.values()]
    assert {status.step for status in statuses} == ({10} if moment in ("tail", "voted") else {9})
    for rank, holder in run.ranks.items():
        assert holder.process.wait(DEADLINE_S) == 75
        log = (run.folder / f"rank-{rank}.log").read_text()
        assert "the process groups were not rebuilt within 6 s" in log
        assert "Traceback" not in log


@pytest.mark.matrix
def test_a_stalled_rank_answers_describe(trained: TrainingFleet) -> None:
    """The rank answers at once, and the gradients of the aborted step are not a blocker."""
    run = kill(trained, Job("ddp", steps=24), "late")
    wait_stalled(run)
    for holder in run.ranks.values():
        args = {"session": status_of(holder.agent, run.name).session}
        status = holder.agent.client().op("job.describe", args, run="look", fence=0, job=run.name)
        assert status.state == "done", status
        report = msgspec.convert(status.value, SessionReport)
        assert (report.step, report.blockers) == (9, [])
        holder.process.kill()
        holder.process.wait(DEADLINE_S)


@pytest.mark.rotating
def test_a_collective_after_the_vote_cannot_be_repeated(trained: TrainingFleet) -> None:
    """Rank 1 dies before the collective; the others have applied the step, and log that as they exit."""
    run = kill(trained, Job("reduced", steps=24), "tail")
    for rank, holder in run.ranks.items():
        assert holder.process.wait(DEADLINE_S) == 75
        log = (run.folder / f"rank-{rank}.log").read_text()
        assert "a collective failed after step 9 was applied" in log
        assert "which cannot be repeated; exiting so that the scheduler can requeue the job" in log


@pytest.mark.rotating
def test_a_failed_exchange_of_the_ddp_bucket_layout_cannot_be_repeated(trained: TrainingFleet) -> None:
    """DDP exchanges it once, before its second forward. The ranks that miss it exit at once."""
    job = disturbed(Job("buckets", steps=24), "fault=drop:start:1:1", GRIDAGENT_HOLD_S="6")
    run = trained.start(job, hold=None)
    for rank, holder in run.ranks.items():
        assert holder.process.wait(DEADLINE_S) == 75
        log = (run.folder / f"rank-{rank}.log").read_text()
        assert ("DDP's exchange of its bucket layout failed" in log) or rank == 0
    assert "DDP's exchange" in (run.folder / "rank-1.log").read_text()


@pytest.mark.rotating
def test_without_attempts_a_dead_rank_fails_all_others(trained: TrainingFleet) -> None:
    run = trained.start(Job("ddp", ("fault=kill:late:9:1",), steps=24), hold=None)
    assert run.ranks.pop(1).process.wait(DEADLINE_S) == -signal.SIGKILL
    for rank, holder in run.ranks.items():
        assert holder.process.wait(DEADLINE_S) == 1
        assert "RuntimeError" in (run.folder / f"rank-{rank}.log").read_text()


@pytest.mark.parametrize("where", ["step", "future", "between"])
def test_a_wrong_argument_raises_and_is_not_taken_for_a_dead_peer(trained, where):
    run = trained.start(disturbed(Job("mistaken", (where,), world=1, script="hostile.py")), hold=None)
    assert run.ranks[0].process.wait(DEADLINE_S) == 1
    assert "Cannot use ReduceOp.BAND" in run.logs()
    assert "is blocked" not in run.logs()


@pytest.mark.rotating
def test_a_swap_of_a_script_that_makes_attempts(trained: TrainingFleet) -> None:
    """The spare warms up in the same script; afterwards its steps are attempts like all others'."""
    job = Job("mixed", steps=36)
    run = trained.start(disturbed(job, "regroup", "fault=drop:backward:30:0"))
    report = trained.handover(run, [1]).swap()
    assert report.outcome == "commit", (report, run.logs())
    assert_same(run, run.finish(), trained.control(job))
