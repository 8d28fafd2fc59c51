"""All ranks leave an aborted step and go back to their slots, and the job stays bit-identical."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import msgspec
import pytest

from gridagent.wire import RankStatus, SessionReport
from support.fleets.agents import DEADLINE_S, Agent, wait_for
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill, supervised
from support.fleets.fleet import Job, Run, TrainingFleet
from support.fleets.standbys import MANY_FAULTS, MOMENTS
from support.marks import in_full, in_rotation


def disturbed(job: Job, *words: str, **environment: str) -> Job:
    """The same training with its steps as attempts."""
    args = (*job.args, "attempt", *words)
    return replace(job, args=args, env=tuple(environment.items()))


@contextmanager
def surviving(crashing: CrashFleet, job: Job, *faults: str) -> Iterator[Run]:
    """The job's connections break at each MOMENT:STEP:RANK. Its losses and final state stay the same."""
    words = [f"fault=drop:{fault}" for fault in faults]
    with supervised(Drill(crashing, job, ["attempt", *words], "watch_steps = 1\n" + MANY_FAULTS)) as it:
        it.run.wait_step(4)
        it.run.wait_sessions()
        it.release()
        it.recover_stalls(len(faults))
        assert it.finish() == 0
        yield it.run


def survives(crashing: CrashFleet, job: Job, *faults: str) -> None:
    with surviving(crashing, job, *faults):
        pass


@pytest.mark.parametrize("rank", [1, *in_rotation(0)])
def test_broken_process_groups_lose_no_step_and_stay_bit_identical(crashing: CrashFleet, rank: int) -> None:
    """BatchNorm, dropout, clipping, a schedule. The rank's groups break at each moment."""
    faults = [f"{moment}:{6 + 6 * turn}:{rank}" for turn, moment in enumerate(MOMENTS)]
    with surviving(crashing, Job("ddp"), *faults) as run:
        for other in range(3):
            log = (run.folder / f"rank-{other}.log").read_text()
            assert log.count(f"rank {other} is blocked") == len(faults), log


@pytest.mark.parametrize("moment", [*in_full("backward"), *in_rotation("tail", "forward", "slot")])
def test_accumulation_clipping_and_a_grad_scaler(crashing: CrashFleet, moment: str) -> None:
    """An accumulation window has three batches and may span two epochs; one step overflows."""
    survives(crashing, Job("mixed"), f"{moment}:5:1", f"{moment}:10:2", f"{moment}:16:0")


@pytest.mark.rotating
@pytest.mark.parametrize("args", [("between",), *in_rotation(((),))], ids=str)
def test_a_step_left_before_its_backward_pass_is_repeated_under_no_sync(
    crashing: CrashFleet, args: tuple[str, ...]
) -> None:
    survives(crashing, Job("unsynced", args), "synced:9:1")


@pytest.mark.rotating
@pytest.mark.parametrize(("args", "moment"), [((), "start"), (("norm",), "buffers")], ids=str)
def test_a_step_that_is_aborted_at_its_start_computes_nothing(
    crashing: CrashFleet, args: tuple[str, ...], moment: str
) -> None:
    with surviving(crashing, Job("counted", args, script="reducers.py"), f"{moment}:9:1") as run:
        assert "rank 1 is blocked" in run.logs()
        assert len((run.folder / "forwards-1.txt").read_text()) == run.steps(1)


@pytest.mark.rotating
def test_a_replica_that_is_frozen_in_the_aborted_step_is_left_alone(crashing: CrashFleet) -> None:
    with surviving(crashing, Job("adversarial", script="reducers.py"), "backward:9:1") as run:
        assert (run.folder / "rank-1.log").read_text().count("rank 1 is blocked") == 1


KINDS = [
    *in_full(Job("fsdp")),
    *in_rotation(
        Job("ddp", ("torchdata",)),
        Job("scaler", ("float16",)),
        Job("late_group", ("3",)),  # the script itself reduces within the step
        Job("twice", script="reducers.py"),
        Job("seldom", script="reducers.py"),
        Job("compiled", script="reducers.py"),
        Job("ema"),
        Job("buckets"),
        Job("two_ddp"),
        Job("unused"),
        Job("static"),
        Job("functional"),  # collectives from C++, which are the script's own
    ),
]


@pytest.mark.parametrize("job", KINDS, ids=lambda job: "-".join((job.kind, *job.args)))
def test_aborted_steps_are_repeated_in_every_kind_of_training(crashing: CrashFleet, job: Job) -> None:
    survives(crashing, job, "start:9:1", "late:15:2", "tail:21:0")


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
        *in_rotation(("start", 3), ("ended", 3), ("backward", 3), ("slot", 3)),
        *in_rotation(("forward", 4), ("late", 4)),
    ],
)
def test_survivors_of_a_killed_rank_stall_and_exit_if_it_is_not_replaced(
    trained: TrainingFleet, moment: str, world: int
) -> None:
    """With four ranks, one is not a neighbour of the dead one. None waits for the group's timeout."""
    run = kill(trained, Job("ddp", world=world, steps=24), moment, GRIDAGENT_HOLD_S="6", ZOO_TIMEOUT_S="3600")
    wait_stalled(run)
    statuses = [status_of(holder.agent, run.name) for holder in run.ranks.values()]
    assert {status.step for status in statuses} == ({10} if moment in ("tail", "ended", "slot") else {9})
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
def test_a_death_before_a_collective_that_follows_the_update(crashing: CrashFleet) -> None:
    with drill(crashing, Job("reduced"), "tail:1") as it:
        it.strike(1)
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0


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
def test_a_swap_of_a_script_that_makes_attempts(crashing: CrashFleet) -> None:
    """The spare warms up in the same script; afterwards its steps are attempts like all others'."""
    with drill(crashing, Job("mixed", ("fault=drop:backward:told:0",))) as it:
        it.do(node="n2")
        it.strike()
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0
