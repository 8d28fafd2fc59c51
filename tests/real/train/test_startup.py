"""A spare gets the job's own results from the collectives of the script's start-up."""

import json
import signal
from typing import Any

import pytest

from gridctl.model.runs import Run
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job

JOB = Job("talkative", script="talkative.py")


def received(it: Drill, rank: int, epoch: int) -> Any:
    return json.loads((it.run.folder / f"received-{rank}-{epoch}.json").read_text())


def checkpoint_files(it: Drill) -> dict[str, int]:
    return {str(path): path.stat().st_mtime_ns for path in (it.run.folder / "saved").rglob("*")}


@pytest.mark.rotating
def test_rank_0_moves_twice_and_a_rank_whose_node_is_gone_is_recovered(crashing: CrashFleet) -> None:
    with drill(crashing, JOB, spares=2) as it:
        files = checkpoint_files(it)
        it.park(4)
        plan = it.do(node="n1", to="n4")
        assert plan.bit_identical
        it.do(node="n4", to="n5")
        assert received(it, 0, 0) == received(it, 0, 1) == received(it, 0, 2)

        it.hold()
        crashing.agents["n2"].end(signal.SIGKILL)
        it.kill(1)
        it.release()
        it.wait_stalled()
        it.do(node="n2", assume_dead=True)
        assert received(it, 1, 3) == received(it, 1, 0)
        assert checkpoint_files(it) == files
        assert [run.unverified for run in it.client.view("runs", Run) if run.plan == plan.id] == [[]]
        secret = received(it, 0, 0)[0].encode()
        homes = [it.home.journal.parent, *(agent.home for agent in crashing.agents.values())]
        stored = [path for home in homes for path in home.rglob("*") if path.is_file()]
        assert stored
        assert [path for path in stored if secret in path.read_bytes()] == []
        assert it.finish() == 0


@pytest.mark.rotating
def test_a_result_that_is_too_large_to_record_is_named_as_unverified(crashing: CrashFleet) -> None:
    with drill(crashing, Job("large", script="talkative.py")) as it:
        plan = it.do(node="n2")
        assert plan.identity == "unverified"
        (text,) = plan.unverified
        assert text.startswith("the result of broadcast at talkative.py:")
        assert it.finish() == 0
