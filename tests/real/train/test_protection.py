"""Protection follows a job's name and the policy, and its loss is reported."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import gridagent
from gridagent.wire import Cadence
from gridctl.model.recovery.protection import PROTECTION_LOST
from gridctl.model.runs import Incident, Run
from support.fleets.agents import wait_for
from support.fleets.checkpoint_commands import do, listed, requeue
from support.fleets.command_line import data, gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import Drill, drill
from support.fleets.fleet import Holder, Job
from support.fleets.standbys import YES


def snapshot_steps(it: Drill) -> set[int]:
    orders = (rank.protection.replication for rank in it.job_view().ranks)
    return {order.cadence.memory_steps if order else 0 for order in orders}


def losses(it: Drill, state: str) -> list[Incident]:
    return [i for i in it.client.view("incidents", Incident) if (i.kind, i.state) == (PROTECTION_LOST, state)]


def test_policy_protects_a_job_and_an_operators_word_outlasts_a_restore(crashing: CrashFleet) -> None:
    with drill(crashing, Job(), spares=0, policy='auto = "unattended"\n') as it:
        wait_for("it takes snapshots", lambda: it.job_view() and 0 not in snapshot_steps(it))
        wait_for("it has a checkpoint", lambda: any(one.state == "written" for one in listed(it)))
        assert {run.who for run in it.client.view("runs", Run)} == {"policy"}
        assert not it.client.view("incidents", Incident)
        assert "as advised" in gridctl(it.home.state, "jobs", it.run.name).stdout

        it.do(runbook="replicate", cadence=Cadence(7))
        do(it, "stop", *YES)
        requeue(it)
        it.release()
        wait_for("snapshots are back", lambda: snapshot_steps(it) == {7})
        assert not it.job_view().checkpointing.schedule.every_steps, "the restore brought the old schedule"


@pytest.mark.rotating
def test_spares_of_an_upgraded_agent_are_no_protection(crashing: CrashFleet, tmp_path: Path) -> None:
    def spare_checks() -> list[tuple[str, str]]:
        return [(c["state"], c["text"]) for c in data(it.home.state, "doctor") if c["what"] == "spares"]

    shutil.copytree(Path(gridagent.__file__).parent, tmp_path / "gridagent")
    (tmp_path / "gridagent" / "train" / "newer.py").touch()
    with drill(crashing, Job(), policy="[[protect]]\ngrace_s = 1\n") as it:
        wait_for("its spare is usable", lambda: spare_checks() == [("ok", f"{it.run.name} can use 1 spare")])
        agent, (old,) = crashing.node(5), it.run.left
        argv = [sys.executable, "-m", "gridagent", "park", "--home", str(agent.home)]
        it.run.left.append(Holder(agent, subprocess.Popen(argv, cwd=tmp_path)))
        wait_for("both are parked", lambda: len(agent.client().status().spares) == 2)
        old.process.kill()
        (incident,) = wait_for("the loss is reported", lambda: losses(it, "open"))
        assert "different gridctl-agent code" in incident.title
        ((state, text),) = spare_checks()
        assert state == "warn"
        assert "can use 0 spares, and not those on n5" in text
        assert "different gridctl-agent code" in data(it.home.state, "spares")[0]["why"]
        it.park(4)
        wait_for("it closes by itself", lambda: losses(it, "closed"))


@pytest.mark.rotating
def test_what_cannot_be_turned_on_is_reported_until_an_operator_does_without(crashing: CrashFleet) -> None:
    policy = "require_attestation = true\n[[protect]]\nsnapshots = 5\ngrace_s = 6\n"
    with drill(crashing, Job(), spares=0, policy=policy) as it:
        (incident,) = wait_for("the loss is reported", lambda: losses(it, "open"))
        assert "has no snapshots" in incident.title
        assert "requires attestation" in incident.title
        gridctl(it.home.state, "snapshot", it.run.name, "--every", "0", *YES)
        wait_for("it closes by itself", lambda: losses(it, "closed"))


@pytest.mark.rotating
def test_a_recovery_does_not_wait_for_protection(crashing: CrashFleet) -> None:
    with drill(crashing, Job(), policy="auto = true\n") as it:
        it.home.policy_file.write_text(
            'auto = "unattended"\n[pool]\nenabled = false\n[[protect]]\nsnapshots = 5\ncheckpoints = "1m"\n'
        )
        next(record for record in it.client.events() if record.kind == "run")
        it.kill(1)
        it.wait_recovered()
        wait_for("all ranks take snapshots", lambda: snapshot_steps(it) == {5})
        wait_for("and checkpoints", lambda: all(rank.protection.saving for rank in it.job_view().ranks))
        assert it.finish() == 0
