"""A real job checkpoints to a folder that all nodes mount, loses its nodes, and resumes on others."""

import signal
from contextlib import closing

import pytest

from gridctl.client import routes
from gridctl.model.recovery.checkpoints import CheckpointRequest
from support.fleets.agents import Agent, wait_for
from support.fleets.checkpoint_commands import do, is_identical, listed, wait_resumed
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES


class SharedFleet(CrashFleet):
    def agent(self, name: str = "n1", config: str = "") -> Agent:
        (self.root / "shared").mkdir(exist_ok=True)
        return super().agent(name, f'checkpoint_shared = "{self.root / "shared"}"\n')


def keeps_the_newest_two(it: Drill, *protected: int) -> int:
    """Pause the job after three more checkpoints, wait for retention, and return the newest one's step."""
    step = it.hold(16)
    newest = (step if step % 5 else it.hold(1)) // 5 * 5
    wanted = [(kept, ["shared"]) for kept in (*protected, newest - 5, newest)]
    wait_for("older ones are removed", lambda: [(c.step, c.tiers) for c in listed(it)] == wanted)
    assert len(list(it.fleet.root.glob("shared/*/*/*/*/*.manifest"))) == len(wanted) * it.job.world
    return newest


@pytest.mark.matrix
def test_a_job_whose_nodes_vanish_resumes_on_others() -> None:
    job = Job("ddp", world=2, options=("--auto-resume",))
    with closing(SharedFleet(4)) as fleet, drill(fleet, job, spares=0) as it:
        advised = wait_for("checkpoints are on", lambda: (seen := it.job_view()) and seen.checkpointing)
        assert advised.schedule.memory_each == 0
        do(it, "start", "--every", "5", "--keep", "2", *YES)
        step = keeps_the_newest_two(it)
        assert not list(fleet.root.glob("n*/checkpoints/*/*/*/*"))

        for number in (1, 2):
            fleet.node(number).end(signal.SIGKILL)
        it.kill(0, 1)
        it.run = fleet.start(it.run.job, hold=0, name=it.run.name, first=3)
        it.run.pace(0.02)
        wait_resumed(it, step)
        assert it.client.request(routes.CHECKPOINTS, CheckpointRequest(name=it.run.name)).blind == []

        keeps_the_newest_two(it, step)  # the restore has verified it
        _, older, newer = listed(it)
        assert newer.needs == []
        assert "changed" in {row["change"] for row in do(it, "diff", newer.id, name=older.id)}
        assert [trial["outcome"] for trial in do(it, "verify")] == ["verified"]
        do(it, "export", str(fleet.root / "exported"), *YES)
        assert (fleet.root / "exported" / "export.json").exists()
        it.release()
        do(it, "start", "--every", "5", "--memory-each", "1", *YES)
        it.hold(11)
        wait_for("it is copied from there", lambda: listed(it)[-1].tiers == ["shared", "memory"])
        is_identical(it, step)
