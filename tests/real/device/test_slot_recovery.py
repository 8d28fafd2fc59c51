"""A launched job on GPUs goes back to its slots after a kill, and ends as under torchrun."""

import os
import signal

import pytest

from support.fleets.agents import wait_for
from support.fleets.forkserver import JOBS
from support.fleets.one_line import NO_WARM_PYTHON, Training, workstation
from support.fleets.snapshot_steps import wait_for_slots

pytestmark = [pytest.mark.device, pytest.mark.rotating]


@pytest.mark.parametrize("level", ["live", "checkpoint"])
def test_a_kill_goes_back_to_a_slot_and_changes_no_weight(gpus, tmp_path, level):
    gpus.need(2)
    with workstation(tmp_path / "machine") as machine:
        training = Training(machine.folder, JOBS / "side_stream_job.py", 2)
        flags = ("--nproc-per-node=2", f"--protect={level}", "--max-restarts=1", NO_WARM_PYTHON)
        launcher = machine.launch(*flags, **gpus.env)
        training.advances()
        steps = wait_for_slots(machine)
        training.advances(steps + 2)
        reached = training.step()
        killed = training.pid(1)
        os.kill(killed, signal.SIGKILL)
        machine.has_recovered(1)
        wait_for("a step", lambda: training.pid(1) != killed)
        first = min(step for step, _, _, pid in training.rows(1) if pid == training.pid(1))
        assert reached - first <= steps + 2
        training.stop_soon()
        assert launcher.status() == 0
        training.check_against_torchrun(machine.folder / "reference", **gpus.env)
