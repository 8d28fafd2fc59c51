"""A job that has shrunk keeps every way of recovery, and computes each rank's batches exactly once."""

import random
import signal
from collections import Counter

import pytest

from gridagent.wire import Cadence
from gridctl.cli.exits import Exit
from gridctl.errors import Refused
from gridctl.model.plans import Gate, Plan
from gridctl.model.runbooks import ROLLBACK
from support.fleets.agents import DEADLINE_S
from support.fleets.checkpoint_commands import do, requeue, taken, wait_resumed
from support.fleets.command_line import gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill, fence_plan
from support.fleets.fleet import REPEATED_STEPS_MAX, Job
from support.fleets.standbys import EVERY, MOMENTS, YES, chosen
from support.fleets.swap_fleet import wait_for

MICROS, STEPS_PER_EPOCH = 2, 3
POLICY = "watch_steps = 2\n"


def job_of(world: int, *args: str) -> Job:
    return Job("-", args, world=world, script="shrunken.py")


def lose(it: Drill, *ranks: int, more: int = 3) -> None:
    it.hold(more)
    it.kill(*ranks)
    it.release()
    it.wait_stalled()


def shrink(it: Drill) -> dict[int, list[int]]:
    plan = it.do(runbook="recover-rank", shrink=True)
    return {member.rank: member.shares for member in plan.members}


def ends_exactly(it: Drill, first: int = 0) -> None:
    """End the job and check every share."""
    last = it.hold(4) + 1
    it.run.write("stop", str(last))
    it.run.let_run()
    assert {holder.process.wait(DEADLINE_S) for holder in it.run.ranks.values()} == {0}
    rows = [line.split() for line in set((it.run.folder / "shares.txt").read_text().splitlines())]
    assert max(float(row[-1]) for row in rows) < 1e-13
    # A repeated step must give the same line, to the last bit of its loss, unless the job has shrunk since.
    shares = Counter(tuple(row[:4]) for row in rows)
    differing_steps = {share[0] for share, count in shares.items() if count > 1}
    assert len(differing_steps) <= REPEATED_STEPS_MAX * len(it.dead), differing_steps
    for rank in range(it.job.world):
        draw = random.Random(rank).random
        wanted = [(step, micro, draw()) for step in range(last) for micro in range(MICROS)][first * MICROS :]
        found = sorted((int(row[0]), int(row[1]), float(row[3])) for row in shares if int(row[2]) == rank)
        assert found == wanted


@pytest.mark.rotating
def test_unattended_a_job_without_a_spare_shrinks(crashing: CrashFleet) -> None:
    with drill(
        crashing, job_of(3), spares=0, policy=f'{POLICY}auto = "unattended"\npool.enabled = false'
    ) as it:
        wait_for("it is known to train", lambda: (job := it.job_view()) and job.state == "training")
        it.run.pace(0.2)
        it.wait_for_sent_slots()
        it.hold()
        agent = it.run.ranks[2].agent
        agent.end(signal.SIGKILL)
        it.kill(2)
        it.release()
        wait_for("it has shrunk", lambda: (job := it.job_view()) and job.absent == [2])
        ends_exactly(it)


def test_adopters_die_down_to_the_floor(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(4), "late:1", spares=0, policy=POLICY) as it:
        lose(it, 0)
        assert shrink(it) == {1: [0], 2: [], 3: []}
        it.strike(1)
        it.wait_stalled()
        assert shrink(it) == {2: [0], 3: [1]}
        lose(it, 3)
        assert "rank 0 (adopted by rank 2)" in gridctl(it.home.state, "jobs", it.run.name).stdout
        refusal = gridctl(it.home.state, "recover", "rank", it.run.name, "--shrink", expect=Exit.REFUSED)
        assert "shares_per_rank_max" in refusal.stdout + refusal.stderr
        it.home.policy_file.write_text(f"{POLICY}shares_per_rank_max = 4\n")
        it.job_view()  # a view makes the controller read its files
        assert shrink(it) == {2: [0, 1, 3]}
        ends_exactly(it)


@pytest.mark.rotating
@pytest.mark.parametrize("moment", MOMENTS)
def test_a_spare_replaces_an_adopter_that_dies_at_any_moment(crashing: CrashFleet, moment: str) -> None:
    with drill(crashing, job_of(4), f"{moment}:1", policy=POLICY) as it:
        lose(it, 0, 2)
        assert shrink(it) == {1: [0], 3: [2]}
        it.strike(1)
        it.wait_stalled()
        assert chosen(it.do(runbook="recover-rank")) == ["slot"]
        ends_exactly(it)


def lose_as_an_epoch_begins(it: Drill, rank: int) -> None:
    lose(it, rank, more=STEPS_PER_EPOCH - it.hold() % STEPS_PER_EPOCH)


@pytest.mark.rotating
@pytest.mark.parametrize("args", ["break", "continue", "break torchdata"])
def test_epochs_that_are_not_read_to_their_end(crashing: CrashFleet, args: str) -> None:
    with drill(crashing, job_of(3, *args.split()), spares=2, policy=POLICY) as it:
        lose_as_an_epoch_begins(it, 1)
        it.do(runbook="recover-rank")
        lose_as_an_epoch_begins(it, 0)
        shrink(it)
        it.hold(2 * STEPS_PER_EPOCH)
        it.release()
        it.do(runbook="grow")
        ends_exactly(it)


@pytest.mark.rotating
def test_a_loader_for_the_wrong_rank_stops_the_shrink_but_not_a_spare(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(3, "own-rank"), policy=POLICY) as it:
        lose(it, 0)
        run = it.apply(it.plan(runbook="recover-rank", shrink=True))
        assert "for rank 0 reads the samples of rank 1" in run.text
        it.wait_stalled()
        it.do(runbook="recover-rank")
        ends_exactly(it)


@pytest.mark.rotating
def test_a_job_that_shares_only_some_batches_does_not_shrink(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(2, "bypass"), spares=0, policy=POLICY) as it:
        lose(it, 0)
        with pytest.raises(Refused, match="for each batch"):
            shrink(it)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("rank", "way"), [(1, "shrink"), (1, "spare"), (1, "standby"), (3, "shrink"), (3, "spare")]
)
def test_a_death_right_after_the_first_step_of_a_shrunken_job(
    crashing: CrashFleet, rank: int, way: str
) -> None:
    """Rank 1 adopts rank 0, which was the buddy of rank 3."""
    with drill(crashing, job_of(4), spares=int(way != "shrink"), policy=POLICY) as it:
        if way == "standby":
            it.do(runbook="standby-add", rank=rank)
        lose(it, 0)
        plan = it.plan(runbook="recover-rank", shrink=True)
        it.run.limit(plan.back_to_step + 1)
        waits = [it.run.folder / f"waits-{left}-{it.run.held}" for left in it.run.ranks]
        for path in waits:
            path.unlink(missing_ok=True)
        run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", typed=plan.name))
        wait_for("the step is repeated", lambda: all(path.exists() for path in waits))
        it.kill(rank)
        it.release()
        it.ended(run.id)
        it.wait_stalled()  # a second death in one step is left to a person, even with a standby
        plan = it.do(runbook="recover-rank", shrink=way == "shrink")
        assert chosen(plan) == [way if way == "standby" else "slot"]
        ends_exactly(it)


@pytest.mark.rotating
def test_a_standby_from_before_the_shrink_takes_over_with_the_share(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(3), "late:1", policy=POLICY) as it:
        it.do(runbook="standby-add", rank=1)
        lose(it, 0)
        assert shrink(it) == {1: [0], 2: []}
        it.strike(1)
        assert chosen(it.wait_recovered(epoch=2)) == ["standby"]
        it.park()
        it.do(runbook="standby-add", rank=2)
        it.hold()
        it.kill(2)
        it.release()
        assert chosen(it.wait_recovered(epoch=3)) == ["standby"]
        ends_exactly(it)


@pytest.mark.rotating
def test_an_adopter_and_its_buddy_come_back_from_snapshots(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(4), spares=2, policy=POLICY) as it:
        it.do(runbook="replicate", cadence=Cadence(EVERY))
        lose(it, 0, more=EVERY + 2)
        shrink(it)
        lose(it, 1, 2, more=EVERY + 2)
        assert "n1" not in {rank.protection.replication.buddy for rank in it.job_view().ranks}
        assert chosen(it.do(runbook="recover-rank", source="memory")) == ["memory"]
        ends_exactly(it)


@pytest.mark.rotating
@pytest.mark.parametrize("args", [(), ("torchdata",)], ids=["stock", "torchdata"])
def test_a_swapped_adopter_repeats_its_predecessors_steps_bit_for_bit(
    crashing: CrashFleet, args: tuple[str, ...]
) -> None:
    def rollback() -> Plan | None:
        try:
            return it.plan(runbook=ROLLBACK, step=step)
        except Refused:
            return None

    with drill(crashing, job_of(3, *args), policy=POLICY) as it:
        lose(it, 0)
        shrink(it)
        it.do(runbook="replicate", cadence=Cadence(EVERY, EVERY, keep=1000))
        step = it.hold(EVERY + 2) // EVERY * EVERY
        it.release()
        it.do(node="n2")
        assert it.apply(wait_for("the snapshots are on disk", rollback)).state == "done"
        reached = max(int(line.split()[0]) for line in it.run.trace().losses[1])
        it.hold(reached - step)
        ends_exactly(it)


@pytest.mark.rotating
def test_a_frozen_adopter_is_fenced(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(4), spares=0, policy=POLICY) as it:
        lose(it, 0)
        shrink(it)
        it.hold()
        it.run.ranks[1].process.send_signal(signal.SIGSTOP)
        it.release()
        assert it.apply(fence_plan(it, "n2")).state == "done"
        it.bury(1)
        it.wait_stalled()
        shrink(it)
        ends_exactly(it)


@pytest.mark.rotating
def test_its_checkpoint_restores_the_job_at_full_size(crashing: CrashFleet) -> None:
    with drill(crashing, job_of(3), spares=0, policy=POLICY) as it:
        do(it, "start", "--every", "10", *YES)
        lose(it, 0)
        shrink(it)
        checkpoint = taken(it, "memory")
        assert (checkpoint.state, checkpoint.world_size) == ("written", 3)
        assert [trial["outcome"] for trial in do(it, "verify")] == ["verified"]
        requeue(it)
        (trial,) = do(it, "restore", *YES)
        assert "NOT bit-identical: the job had shrunk" in " ".join(trial["notes"])
        wait_resumed(it, checkpoint.step)
        ends_exactly(it, first=checkpoint.step)
