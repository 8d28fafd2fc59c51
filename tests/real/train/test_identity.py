"""After a swap every loss is bit-identical on all ranks, for any rank and any kind of training."""

import pytest

from support.fleets.fleet import Job, TrainingFleet, assert_same
from support.marks import in_full, in_rotation

#: For `make matrix`.
MORE_KINDS = [
    *(Job("ddp", ("torchdata",)), Job("late_group", ("3",)), Job("held")),
    *(Job("accumulate"), Job("scaler", ("bfloat16",)), Job("compiled", script="reducers.py")),
    *(Job(kind) for kind in ("ema", "buckets", "unused", "functional")),
    *(Job(kind) for kind in ("two_ddp", "static", "attributes")),
    *(Job("optimizers", (name,)) for name in ("sgd", "adam", "rmsprop", "fused", "tensor_lr")),
    Job("scaler", ("float16",)),
    Job("seldom", script="reducers.py"),
    Job("ddp", ("wrapped",)),
]


@pytest.mark.quick
@pytest.mark.parametrize(
    "job",
    [Job("ddp"), *in_full(Job("fsdp")), *in_rotation(*MORE_KINDS)],
    ids=lambda job: "-".join((job.kind, *job.args)),
)
def test_a_rank_moves_and_nothing_else_changes(trained: TrainingFleet, job: Job) -> None:
    run = trained.start(job)
    handover = trained.handover(run, [1])
    report = handover.swap()
    assert report.outcome == "commit", (report, run.logs())
    assert handover.warm[1].buckets == handover.reports[1].buckets
    assert handover.warm[1].groups == handover.reports[1].groups
    assert handover.warm[1].inventory == handover.reports[1].inventory
    assert not handover.reports[1].blockers
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_rank_0_leaves_and_a_group_is_made_afterwards(trained: TrainingFleet) -> None:
    """The host of the old generation's store is gone by then."""
    run = trained.start(Job("late_group", ("24",)))
    report = trained.handover(run, [0], then=22).swap()
    assert report.outcome == "commit", (report, run.logs())
    assert run.left[0].process.wait(60) == 0  # released, and with it the old store
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating
@pytest.mark.parametrize("job", [Job("hsdp", world=4), Job("ddp", world=4)], ids=lambda job: job.kind)
def test_two_of_four_ranks_leave_at_one_boundary(trained: TrainingFleet, job: Job) -> None:
    run = trained.start(job)
    report = trained.handover(run, [0, 3]).swap()
    assert report.outcome == "commit", (report, run.logs())
    assert sorted(report.digests) == ["0", "3"]
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
@pytest.mark.parametrize("kind", ["ddp", *in_rotation("fsdp")])
def test_a_second_swap_moves_the_coordinator_of_the_first(trained: TrainingFleet, kind: str) -> None:
    """Rank 0 hosted the store of generation 1 and leaves in the swap to generation 2."""
    run = trained.start(Job(kind))
    first = trained.handover(run, [1], then=20).swap()
    assert (first.outcome, first.epoch) == ("commit", 1), (first, run.logs())
    second = trained.handover(run, [0]).swap()
    assert (second.outcome, second.epoch) == ("commit", 2), (second, run.logs())
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_a_group_created_during_the_handover_aborts_it(trained: TrainingFleet) -> None:
    run = trained.start(Job("late_group", ("15",)))
    report = trained.handover(run, [1]).swap()
    assert report.outcome == "abort"
    assert "process groups were created or destroyed" in report.reason
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.matrix
def test_cancelled_after_it_was_prepared(trained: TrainingFleet) -> None:
    run = trained.start(Job("ddp"))
    handover = trained.handover(run, [1])
    handover.prepare()
    handover.abort()
    handover.end()
    assert_same(run, run.finish(), trained.control(run.job))


@pytest.mark.rotating  # the demo starts its processes in the same way
def test_through_gridagent_exec_and_park(trained: TrainingFleet) -> None:
    """Every process starts as an operator starts it, without the fork server. Training is never paused."""
    run = trained.start(Job("ddp", steps=400), execute=True)
    spare = trained.park(run, execute=True)
    run.pace(0.02)
    handover = trained.handover(run, [1], spares=[spare], lead_steps=15, free=True)
    report = handover.swap()
    assert report.outcome == "commit", (report, run.logs())
    assert_same(run, run.finish(), trained.control(run.job))
