"""Jobs live through a night with `auto = "unattended"`. benchmarks/endurance.py is the long form."""

import json
import os
import signal
import subprocess
import sys
from random import Random

import pytest

from gridctl.demo.night.faults import FAULTS, suffer
from gridctl.demo.night.fleet import JOB, NightFleet
from support.fleets.restarting import RestartFleet, restart_fleet


class Ranks(RestartFleet):
    exit_statuses = NightFleet.exit_statuses


@pytest.mark.matrix
def test_a_short_night():
    rng = Random(3)
    with restart_fleet(spares=1, script="ddp", kind=Ranks) as fleet:
        fleet.launch()
        for fault in ("crash_after_step", "all_crash", "lost_node", "crash"):
            suffer(fleet, fault, rng)
        rungs = fleet.rungs()
        assert [rung == "restart" for rung in rungs] == [False, True, False, False]
        steps = fleet.finish()
        assert fleet.digest().waiting == []
        assert fleet.differences(steps) == []


@pytest.mark.rotating
def test_a_restart_of_ranks_with_a_session_runs_in_the_warm_processes():
    def warm():
        found = [pid for runner in fleet.runners() for pid in fleet.children_of(runner.pid)]
        return set(found) - {fleet.pid_of(rank) for rank in range(3)}

    with restart_fleet(spares=1, script="ddp", kind=Ranks) as fleet:
        fleet.launch()
        fleet.until(lambda: fleet.step(JOB) > 40, "the first snapshots")
        suffer(fleet, "lost_node", Random(1))
        assert "restart" not in fleet.rungs()  # so one runner has got its rank live
        fleet.until(lambda: len(warm()) == 3, "the warm processes")
        before = warm()
        suffer(fleet, "all_crash", Random(1))
        assert {fleet.pid_of(rank) for rank in range(3)} == before


@pytest.mark.rotating
@pytest.mark.parametrize("script", ["fsdp", "trainer", "plain"])  # the demo runs "ddp"
def test_every_fault(script):
    rng = Random(4)
    with restart_fleet(spares=2, script=script, kind=Ranks) as fleet:
        fleet.launch()
        for fault in rng.sample(list(FAULTS), len(FAULTS)):
            suffer(fleet, fault, rng)
        assert fleet.digest().waiting == []
        assert fleet.differences(fleet.finish()) == []


@pytest.mark.rotating
def test_a_job_without_restarts_is_recovered_live():
    rng = Random(5)
    with restart_fleet(spares=1, script="ddp", kind=Ranks) as fleet:
        fleet.launch(())
        for fault in ("crash", "stopped", "lost_node"):
            suffer(fleet, fault, rng)
        assert set(fleet.rungs()) == {"snapshot"}
        assert fleet.differences(fleet.finish()) == []


@pytest.mark.rotating
def test_a_stopped_rank_opens_an_incident_without_telemetry_or_auto():
    with restart_fleet("", script="ddp", kind=Ranks) as fleet:
        fleet.launch(())
        os.kill(pid := fleet.pid_of(1), signal.SIGSTOP)
        fleet.until(lambda: fleet.digest().waiting, "an incident")
        assert "rank 1 on n2 is stopped" in fleet.digest().waiting[0].title
        os.kill(pid, signal.SIGCONT)
        fleet.until(lambda: not fleet.digest().waiting, "it to close")


@pytest.mark.rotating
def test_the_demo():
    command = [sys.executable, "-m", "gridctl", "demo", "--night", "-o", "json"]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert (report["identical"], len(report["faults"]), report["digest"]["waiting"]) == (True, 12, [])
