"""`gridctl fix` takes real jobs from a fault back to training, with no policy to help."""

import json
import os
import re
import signal
import time
from contextlib import contextmanager

import pytest

from gridctl.demo.night.fleet import JOB, NightFleet
from gridctl.detect.job.faults import STOPPED_S
from gridctl.model.plans import Plan
from gridctl.model.recovery.fixes import Stall
from gridctl.model.runs import Incident
from support.fleets.command_line import data, gridctl
from support.fleets.fleet import Job, assert_same
from support.fleets.restarting import RestartFleet, restart_fleet
from support.fleets.swap_fleet import controller_of, parked, wait_for

YES = ("--yes", "--reason", "a test")
SMALL = Job("ddp", steps=40)


class Ranks(RestartFleet):
    exit_statuses = NightFleet.exit_statuses


@contextmanager
def running(crashing):
    home = crashing.home()
    client = controller_of(home)
    run = crashing.start(Job("ddp", ("attempt",), steps=40, env=(("GRIDAGENT_HOLD_S", "450"),)), hold=None)
    try:
        run.pace(0.3)
        run.wait_sessions()
        run.wait_step(5)
        yield home.state, client, run
    except BaseException:
        print(run.logs(), home.log.read_text(errors="replace")[-2000:], client.view("stalls", Stall))
        raise
    finally:
        client.stop()
        client.close()
        for process in run.processes():
            process.kill()
        crashing.let_go("")
        crashing.check_and_clear()


def recommended(client, action):
    return wait_for(action, lambda: [s for s in client.view("stalls", Stall) if s.fix.action == action])[0]


@pytest.mark.quick
def test_from_kill_9_to_a_training_job(crashing):
    with running(crashing) as (home, client, run):
        assert "nothing to do" in gridctl(home, "fix", run.name).stdout
        run.ranks.pop(1).process.kill()
        recommended(client, "person")
        assert "gridagent park" in gridctl(home, "fix", run.name, *YES, expect=3).stdout

        spare = crashing.park(run)
        run.left = [spare]
        stall = recommended(client, "recover-rank")
        assert 0 < stall.exit_unix_s - time.time() <= 451
        (incident,) = client.view("open-incidents", Incident)
        line = f"replace rank 1 with a spare: gridctl fix {run.name}"
        for words in ("fleet", "jobs", f"jobs {run.name}", "incidents", f"incident show {incident.id}"):
            out = gridctl(home, *words.split()).stdout
            assert re.match(r"STALLED: .* exits in \d", out), out
            assert line in out.splitlines()[1] + out.splitlines()[2], out
        assert f"`gridctl fix {run.name}`" in run.logs()
        for name in (run.name, "n2", incident.id):
            assert data(home, "fix", name, "--dry-run")["runbook"] == "recover-rank"
        fastest_s = min(rank["startup_s"] for rank in data(home, "jobs")[0]["ranks"])
        assert fastest_s > 0, "the plan's prediction begins with it"
        gridctl(home, "fix", "n1", *YES, expect=3)
        gridctl(home, "fix", "nobody", *YES, expect=4)
        gridctl(home, "fix", run.name, expect=3)
        gridctl(home, "--read-only", "fix", run.name, *YES, expect=3)
        assert not data(home, "run", "list")

        begun = data(home, "fix", incident.id, *YES, "--detach")
        run.ranks[1], run.left = spare, []
        again = data(home, "fix", run.name, *YES)
        assert again.get("id", begun["id"]) == begun["id"], "it follows the run, or finds it ended"
        assert len(data(home, "run", "list")) == 1
        wait_for("the incident closes", lambda: not data(home, "incidents"))
        assert data(home, "fleet")["stalled"] == []
        run.pace(0)
        assert_same(run, run.finish(), crashing.control(SMALL), recoveries=1)


@pytest.mark.rotating
def test_a_frozen_rank_is_fenced_and_replaced_in_one_command(crashing):
    with running(crashing) as (home, client, run):
        spare = crashing.park(run)
        run.left = [spare]
        parked(client)
        run.ranks[1].process.send_signal(signal.SIGSTOP)
        recommended(client, "fence")
        done = gridctl(home, "fix", run.name, *YES, "-o", "json")
        assert json.loads(done.stdout)["state"] == "done"
        assert f"`kill -CONT {run.ranks[1].process.pid}` on n2" in done.stderr
        plan = client.get("plan", json.loads(done.stdout)["plan"], Plan)
        assert plan.cost.stalled_s > STOPPED_S, "it counts from the last step, not from the fence"
        assert len(done.stderr.splitlines()) < 24
        assert done.stderr.splitlines()[-1] == f"{run.name} is training."
        wait_for("the incident to close", lambda: not client.view("open-incidents", Incident))
        incident, *more = client.view("incidents", Incident)
        assert not more, [
            (i.kind, i.node, [entry.what for entry in i.timeline[:9]]) for i in (incident, *more)
        ]
        report = gridctl(home, "incident", "report", incident.id).stdout
        assert "is stopped by a signal" in report.partition("What failed")[2].partition("Effect")[0]
        assert "of waiting" in report.partition("Cost:")[2].partition("Left:")[0]
        assert "1 job, recovered by a person" in gridctl(home, "digest").stdout
        run.ranks[1], run.left = spare, []
        run.pace(0)
        run.finish()


@pytest.mark.rotating
@pytest.mark.parametrize("fault", ["dead rank", "lost node", "lost shard"])
def test_a_job_that_can_only_restart_is_restarted(fault):
    """That a shard has no copy is known only to the planner, so there the restart is the fallback."""
    is_sharded = fault == "lost shard"
    with restart_fleet(
        "", spares=1, script="fsdp" if is_sharded else "plain", kind=Ranks if is_sharded else RestartFleet
    ) as fleet:
        if is_sharded:
            fleet.launch()
        else:
            fleet.run_one_by_one("--max-restarts=3")
        fleet.until(fleet.parked, "the spare")
        before = fleet.nodes_of_ranks()[2]
        if fault != "lost node":
            os.kill(fleet.pid_of(2), signal.SIGKILL)
        else:
            fleet.signal_node("n3", signal.SIGKILL)
        recommended(fleet.client, "recover-rank" if is_sharded else "restart")
        shown = fleet.do("fix", JOB)
        assert re.search(f"recommended: +restart {JOB} from its checkpoint", shown), shown
        assert ("not live:" in shown) == is_sharded, shown
        fleet.trains_on()
        assert fleet.nodes_of_ranks()[2] == ("n4" if fault == "lost node" else before)
