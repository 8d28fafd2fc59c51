"""kill -9 at any moment, several deaths, a frozen process, a partition: no hang and no split."""

import random
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from gridctl.model.plans import Gate
from support.fleets.agents import DEADLINE_S
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill, fence_plan
from support.fleets.fleet import REPEATED_STEPS_MAX, Job
from support.fleets.forkserver import JOBS
from support.fleets.swap_fleet import ended, wait_for
from support.marks import in_rotation
from support.programs import need

FOUR = Job("ddp", world=4)


@pytest.mark.matrix
@pytest.mark.parametrize("seed", [0, *in_rotation(*range(1, 13))])
def test_each_rank_is_killed_at_any_point_of_a_step(crashing: CrashFleet, seed: int) -> None:
    """A kernel timer kills one rank after the other, each at a random fraction of a step."""
    draw = random.Random(seed)
    ranks = draw.sample(range(FOUR.world), FOUR.world)
    faults = [f"{draw.random():.4f}:{rank}" for rank in ranks]
    with drill(crashing, FOUR, *faults, spares=0) as it:
        free_node = 5
        for rank, fault in zip(ranks, faults, strict=True):
            it.park(free_node)
            it.run.pace(0.0)
            it.strike_only(fault, more=6)
            it.wait_stalled()
            it.run.pace(0.02)
            assert it.do(runbook="recover-rank").cost.steps_lost <= REPEATED_STEPS_MAX
            free_node = rank + 1
        assert it.finish() == 0


@pytest.mark.matrix
@pytest.mark.parametrize("how", ["wait", *in_rotation("future")])
def test_a_death_in_the_middle_of_a_message_does_not_hang_the_peer(how: str) -> None:
    script = JOBS.parent / "fleets/half_sent.py"
    done = subprocess.run([sys.executable, script, how], capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.rotating
def test_two_die_at_once_and_then_the_host_of_the_new_store(crashing: CrashFleet) -> None:
    with drill(crashing, FOUR, "start:0", "start:2", spares=3) as it:
        it.strike(0, 2)
        it.wait_stalled()
        chair = it.do(runbook="recover-rank").chair
        assert chair is not None
        it.hold()
        it.kill(chair.rank)
        it.release()
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize(
    "party",
    [
        "survivor:3@PREPARED",
        "target:1@PREPARED",
        "target:1@COMMITTED",
        "survivor:3@ARMED",
        "survivor:3@COMMITTED",
    ],
)
def test_a_death_during_the_recovery_costs_another_try(crashing: CrashFleet, party: str) -> None:
    job = Job("ddp", world=4, env=(("GRIDAGENT_DAMAGE", f"hold:{party}"),))
    with drill(crashing, job, "late:1") as it:
        it.strike(1)
        it.wait_stalled()
        plan = it.plan(runbook="recover-rank")
        run = it.client.apply(plan.id, Gate(digest=plan.digest, who="ann", reason="drill", yes=True))
        victim = it.run.left[0] if party.startswith("target") else it.run.ranks[3]
        stat = Path(f"/proc/{victim.process.pid}/stat")
        wait_for("it is held there", lambda: stat.read_text().rpartition(")")[2].split()[0] == "T")
        victim.process.kill()
        it.bury(*[3] * party.startswith("survivor"))
        found = ended(it.client, run.id)
        assert found.state != "done"
        # Whether recovery is possible depends on what the coordinator sees first: the death or a peer error.
        if party == "survivor:3@COMMITTED" and "still stalled" not in found.text:
            assert [holder.process.wait(DEADLINE_S) for holder in it.run.ranks.values()] == [75, 75]
            return
        it.run.job = FOUR  # new spares have no injected pause
        it.replace_spares(len(it.dead))
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0


@pytest.mark.matrix
def test_a_frozen_process_is_fenced_and_its_rank_stays_on_the_node(crashing: CrashFleet) -> None:
    with drill(crashing, FOUR, spares=0) as it:
        it.park(2)
        it.hold()
        it.run.ranks[1].process.send_signal(signal.SIGSTOP)
        it.release()
        assert it.apply(fence_plan(it, "n2")).state == "done"
        it.bury(1)
        it.wait_stalled()
        assert it.do(runbook="recover-rank").moves[0].target.node == "n2"
        assert it.finish() == 0


@pytest.mark.matrix
def test_ranks_whose_connections_broke_need_no_spare(crashing: CrashFleet) -> None:
    with drill(crashing, Job("fsdp", ("fault=drop:backward:9:1",)), spares=0) as it:
        it.wait_stalled()
        assert not it.do(runbook="recover-rank").moves
        assert it.finish() == 0


@pytest.mark.matrix
def test_a_device_is_evacuated_within_its_node(crashing: CrashFleet) -> None:
    with drill(crashing, Job("ddp", env=(("CUDA_VISIBLE_DEVICES", "0"),)), spares=0) as it:
        for gpu in "01":
            it.run.job = Job("ddp", env=(("CUDA_VISIBLE_DEVICES", gpu),))
            it.park(2)
        it.do(runbook="evacuate-device", node="n2", devices=["gpu:0"])
        it.do(runbook="evacuate-device", node="n2", devices=["gpu:1"])  # how it was started is still known
        assert not crashing.agents["n2"].client().status().cordoned
        assert it.finish() == 0


@pytest.mark.matrix
@pytest.mark.parametrize("who", ["person", *in_rotation("standby")])
def test_a_partition_causes_no_split_brain(who: str) -> None:
    apart = ["unshare", "--map-root-user", "--net"]
    need("ip")
    if subprocess.run([*apart, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make network namespaces")
    command = [*apart, sys.executable, "-m", "support.fleets.partition", who]
    done = subprocess.run(command, cwd=JOBS.parents[1], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
