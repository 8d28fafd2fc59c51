"""Jobs on GPUs lose ranks in every way, and every loss and final digest is that of an undisturbed run."""

import random

import pytest

from gridagent.wire import Cadence
from gridctl.errors import Refused
from support.fleets.agents import wait_for
from support.fleets.drill import drill
from support.fleets.fleet import REPEATED_STEPS_MAX, Job
from support.fleets.standbys import MOMENTS, chosen, named
from support.marks import in_rotation

pytestmark = pytest.mark.device


def on_gpus(kind, world=3, **env):
    return Job(kind, ("gpu",), world, env=tuple(env.items()))


DDP, FSDP, HSDP, HOOKED = on_gpus("ddp"), on_gpus("fsdp"), on_gpus("hsdp", 4), on_gpus("hooked")
OTHERS = [on_gpus(kind) for kind in ("mixed", "buckets", "unused", "held", "functional")]


@pytest.mark.parametrize("job", [DDP, *in_rotation(on_gpus("ring"), HSDP, *OTHERS)], ids=named)
def test_a_rank_moves_to_a_spare_that_sees_one_gpu_and_another_is_killed(fleet, job):
    with drill(fleet, job, "forward:2") as it:
        plan = it.do(node="n2")
        assert not plan.blockers
        assert "LOCAL_RANK of rank 1 changes from 1 to 0" in plan.unverified[-1]
        it.park(4)
        it.strike(2)
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0


@pytest.mark.rotating
def test_no_rank_applies_gradients_that_are_only_queued(fleet):
    """Rank 1's device never runs its all-reduce, while its host would go on to the update."""
    with drill(fleet, HOOKED, "device:1") as it:
        it.strike(1)
        it.wait_stalled()
        it.do(runbook="recover-rank")
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("moment", [*MOMENTS, *(f"{random.Random(n).random():.4f}" for n in range(2))])
@pytest.mark.parametrize("job", [DDP, on_gpus("hsdp", 4, SIM_FABRIC="network")], ids=named)
def test_a_rank_is_killed_at_any_point_of_a_step(fleet, job, moment):
    rank = random.Random(moment).randrange(job.world)
    with drill(fleet, job, f"{moment}:{rank}") as it:
        it.run.pace(0.0)
        it.strike(rank, more=6)
        it.wait_stalled()
        it.run.pace(0.02)
        assert (it.do(runbook="recover-rank").cost.steps_lost <= REPEATED_STEPS_MAX, it.finish()) == (True, 0)


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("job", "moment"),
    [(FSDP, "0.6"), (DDP, "late"), (FSDP, "start"), (FSDP, "tail"), (FSDP, "0.9")],
    ids=named,
)
def test_a_standby_takes_over(fleet, job, moment):
    with drill(fleet, job, f"{moment}:1") as it:
        it.do(runbook="standby-add", rank=1)
        it.run.pace(0.0)
        it.strike(1, more=6)
        it.run.pace(0.05)
        assert chosen(it.wait_recovered()) == ["standby"]
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_sharded_job_rolls_back_to_a_snapshot(fleet):
    with drill(fleet, FSDP, "backward:1") as it:
        it.do(runbook="replicate", cadence=Cadence(4))
        it.strike(1, more=9)
        it.wait_stalled()
        assert it.do(runbook="recover-rank", source="memory").cost.steps_lost == it.finish()


def parallel(kind, world=3):
    return Job(kind, ("gpu",), world, script="parallel.py")


@pytest.mark.rotating
@pytest.mark.parametrize(
    ("job", "moment"),
    [(parallel("ddp"), "backward"), (parallel("hsdp", 4), "tail"), (parallel("pipeline"), "forward")],
    ids=named,
)
def test_a_job_with_a_budget_goes_back_to_its_snapshot(fleet, job, moment):
    with drill(fleet, job, f"{moment}:1") as it:
        it.give_budget(8)
        it.strike(1, more=9)
        it.wait_stalled()
        assert chosen(it.do(runbook="recover-rank", source="memory")) == ["memory"]
        it.finish()


@pytest.mark.rotating
def test_a_job_whose_kernels_are_not_deterministic_moves_within_its_noise(fleet):
    with drill(fleet, parallel("noisy"), "backward:1") as it:
        it.give_budget(1000)
        it.strike(1, more=9)
        it.wait_stalled()
        plan = it.do(runbook="recover-rank")
        wait_for("all repeated steps are compared", lambda: not it.run_of(plan).is_comparing)
        run = it.run_of(plan)
        assert (run.differs, run.repeats in ("noise", "identical")) == ([], True)
        it.park(4)
        assert it.run_of(it.do(node="n3")).proof == "noise"


@pytest.mark.rotating
@pytest.mark.parametrize("kind", ["tensor", "pipeline", "expert", "zero", "fsdp-eval"])
def test_other_parallelisms_swap_and_fail_over(fleet, kind):
    with drill(fleet, Job(kind, ("gpu",), script="parallel.py"), "backward:2") as it:
        it.do(node="n2")
        it.park(4)
        it.do(runbook="standby-add", rank=2)
        it.strike(2)
        it.wait_recovered(epoch=2)
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_job_shrinks(fleet):
    with drill(fleet, DDP, "late:1", spares=0) as it:
        it.strike(1)
        it.wait_stalled()
        it.do(runbook="recover-rank", shrink=True)
        trace, _ = it.traces()
        assert trace.digests[0]["parameters"] == trace.digests[2]["parameters"]


@pytest.mark.rotating
def test_a_job_grows_again(fleet):
    with drill(fleet, DDP, "late:1") as it:
        it.strike(1)
        it.wait_stalled()
        it.do(runbook="recover-rank", shrink=True)
        it.do(runbook="grow")
        trace, control = it.traces()
        assert trace.digests[1]["parameters"] == trace.digests[0]["parameters"]
        assert trace.digests[1]["rng"] == control.digests[1]["rng"]


@pytest.mark.rotating
@pytest.mark.parametrize("per_node", [2, 8])
def test_a_whole_node_moves_to_a_whole_spare_node(fleet, monkeypatch, per_node):
    monkeypatch.setattr(fleet, "per_node", per_node)
    with drill(fleet, on_gpus("fsdp", 2 * per_node), spares=per_node) as it:
        it.run.pace(0.05 * per_node)
        plan = it.do(node="n2")
        assert (len(plan.moves), plan.identity) == (per_node, "yes"), plan.unverified
        assert plan.expectation.startswith("the state moves exactly; steps within the job's own noise")
        moved = [rank for rank in fleet.node(5).client().status().ranks if rank.job == it.run.name]
        assert [rank.seat.gpu.index for rank in moved] == [*range(per_node)]
        assert it.finish() == 0


@pytest.mark.rotating
def test_one_rank_moves_to_a_free_gpu_of_its_node(fleet, monkeypatch):
    with drill(fleet, DDP, spares=0, attempts=False) as it:
        monkeypatch.setattr(fleet, "spare_env", {"CUDA_VISIBLE_DEVICES": "1"})
        it.park(2)
        with pytest.raises(Refused, match="shares its GPU with rank 1"):
            it.plan(runbook="evacuate-device", node="n2", devices=["gpu:1"])
        monkeypatch.setattr(fleet, "spare_env", {"CUDA_VISIBLE_DEVICES": "1,3"})
        free = it.park(2)
        plan = it.do(runbook="evacuate-device", node="n2", devices=["gpu:1"])
        assert plan.moves[0].target.session == free.session
        assert it.finish() == 0


@pytest.mark.rotating
@pytest.mark.parametrize("fabric", ["corrupt", "down", "silent"])
def test_a_spare_with_a_broken_fabric_is_found_before_the_job_pauses(fleet, gpus, monkeypatch, fabric):
    gpus.need_simulation()
    monkeypatch.setattr(fleet, "spare_env", {"SIM_FABRIC": fabric})
    with drill(fleet, DDP) as it:
        it.run.pace(0.2)
        run = it.apply(it.plan(node="n2"))
        assert (run.state, "NCCL does not work" in run.text) == ("aborted", True), run.text
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_gpu_without_room_for_the_next_communicator_is_named(fleet, gpus):
    gpus.need_simulation()
    with drill(fleet, on_gpus("ddp", SIM_MEMORY_MIB="200")) as it:
        it.run.pace(0.2)
        run = it.apply(plan := it.plan(node="n2"))
        assert "new communicators may take 536.9 MB" in " ".join(plan.notes)
        assert (run.state, "fabric" in run.text) == ("aborted", False), run.text
        assert "of its GPU's memory" in run.text
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_rank_that_leaves_its_node_alone_is_not_called_bit_identical(fleet, gpus, monkeypatch):
    monkeypatch.setattr(fleet, "per_node", 2)
    with drill(fleet, on_gpus("ddp", 4), "forward:3", spares=2) as it:
        it.strike(3)
        it.wait_stalled()
        plan = it.do(runbook="recover-rank")
        assert (plan.identity, "change from 2 to 1+1" in plan.unverified[0]) == ("unverified", True)
        trace, control = it.traces()
        assert not gpus.simulated or trace.digests[0]["parameters"] != control.digests[0]["parameters"]
