"""Every parallelism under a swap, a kill, a standby and a checkpoint: all losses and digests are compared.

The tests record the cells of the documentation's support table.
"""

import json
import random
from collections.abc import Callable
from typing import Any

import pytest

from gridctl.cli.exits import Exit
from support.fleets.checkpoint_commands import do, is_identical, refused, requeue, taken, wait_resumed
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import PACE_S, drill
from support.fleets.fleet import Job
from support.fleets.forkserver import JOBS
from support.fleets.standbys import EVERY, YES, chosen
from support.marks import in_rotation

#: Kind in jobs/parallel.py -> row of the table, ranks.
ROWS = {
    "ddp": ("DDP", 3),
    "zero": ("DDP + ZeroRedundancyOptimizer", 3),
    "fsdp": ("FSDP2", 3),
    "hsdp": ("HSDP", 4),
    "tensor": ("Tensor parallel", 3),
    "tensor-fsdp": ("Tensor parallel + FSDP2", 4),
    "pipeline": ("Pipeline parallel (1F1B, inferred shapes)", 3),
    "pipeline-static": ("Pipeline parallel (1F1B, static shapes)", 3),
    "pipeline-interleaved": ("Pipeline parallel (interleaved 1F1B)", 2),
    "pipeline-fsdp": ("Pipeline parallel + FSDP2", 4),
    "expert": ("Expert parallel (all_to_all) + DDP", 3),
    "expert-fsdp": ("Expert parallel + FSDP2", 4),
}
REPLICATED = ("ddp", "hsdp")
Record = Callable[..., None]


def kinds(*default: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(
        "kind", [*default, *in_rotation(*(item for item in ROWS if item not in default))]
    )


def job_of(kind: str) -> Job:
    return Job(kind, world=ROWS[kind][1], script="parallel.py")


@pytest.fixture
def cell(record_property: Callable[[str, Any], None], kind: str) -> Record:
    """Call it first: a cell that fails must be in the results too."""

    def record(column: str, note: str = "") -> None:
        script = (JOBS / "parallel.py").read_text()
        lines = script.count("  # gridctl\n") + (column in ("kill", "standby"))
        support = {"row": ROWS[kind][0], "column": column, "lines": lines, "note": note}
        record_property("support", json.dumps(support))

    return record


@kinds()
def test_a_restore_and_two_swaps(crashing: CrashFleet, kind: str, cell: Record) -> None:
    """Neither needs attempts."""
    inferred = kind.startswith("pipeline") and "static" not in kind  # a lone stage cannot infer its shapes
    cell("checkpoint", "no `verify`" if inferred else "")
    cell("swap")
    with drill(crashing, job_of(kind), spares=0, attempts=False) as it:
        do(it, "start", "--every", "10", *YES)
        item = taken(it)
        if inferred:
            assert "PipeliningMetadataError" in refused(it, "verify", code=Exit.NOT_VERIFIED)
        else:
            assert [trial["outcome"] for trial in do(it, "verify")] == ["verified"]
        requeue(it)
        assert [(t["checkpoint"], t["outcome"]) for t in do(it, "restore", *YES)] == [(item.id, "restored")]
        wait_resumed(it, item.step)
        it.run.wait_sessions()
        it.run.pace(PACE_S)
        for node in ("n2", "n1"):
            it.park()
            it.release()
            plan = it.do(node=node)
            assert (plan.blockers, plan.unverified) == ([], [])
        is_identical(it, item.step)


@kinds("fsdp")
def test_a_standby_and_a_kill_with_and_without_budget(crashing: CrashFleet, kind: str, cell: Record) -> None:
    cell("standby")
    cell("kill")
    moment = random.Random(kind).choice(["forward", "backward", "tail"])
    with drill(crashing, job_of(kind), "late:0", "late:1", f"{moment}:1") as it:
        it.do(runbook="standby-add", rank=0)
        it.strike_only("late:0")
        plan = it.wait_recovered()
        assert (chosen(plan), plan.cost.steps_lost, it.repeated_steps()) == (["standby"], 0, 0)

        it.park(1)
        it.strike_only("late:1", more=EVERY + 2)
        it.wait_stalled()
        assert chosen(it.do(runbook="recover-rank")) == ["slot"]
        it.hold(EVERY)
        assert it.repeated_steps() == 0

        it.park(2)
        it.release()
        it.give_budget(EVERY)
        it.strike_only(f"{moment}:1", more=EVERY + 2)
        it.wait_stalled()
        assert chosen(it.do(runbook="recover-rank", source="memory")) == ["memory"]
        assert it.finish() <= 2 * EVERY


@pytest.mark.rotating
def test_a_standby_gets_a_slot_of_every_step_under_a_budget_and_takes_over(crashing: CrashFleet) -> None:
    with drill(crashing, job_of("fsdp"), "late:0") as it:
        it.give_budget(EVERY)
        it.do(runbook="standby-add", rank=0)
        it.strike(0)
        assert (chosen(it.wait_recovered()), it.finish()) == (["standby"], 0)


@pytest.mark.rotating
def test_a_rank_of_fsdp_dies_in_the_step_after_an_evaluation(crashing: CrashFleet) -> None:
    with drill(crashing, Job("fsdp-eval", script="parallel.py"), "late:0") as it:
        it.do(runbook="standby-add", rank=0)
        it.strike(0)
        assert (it.wait_recovered().cost.steps_lost, it.finish()) == (0, 0)
