"""Today's code reads the folder that `gridctl launch` of 0.3.0 wrote, and continues its job.

The job was killed once and then stopped. The tests run half a year later, when its certificates have expired.
`PYTHONPATH=tests python -m compatibility.test_job_folder` writes the fixture; its keys protect nothing.
"""

import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import archives
from support.fleets.one_line import SESSION, Training, Workstation, workstation
from support.programs import need

FIXTURE = Path(__file__).with_name("job_folder") / "1.tar.gz"
LATER_S = 180 * 86_400


@pytest.fixture
def stored(tmp_path) -> Iterator[tuple[Workstation, Training]]:
    clock = Path(__file__).with_name("clock.c")
    subprocess.run([need("gcc"), "-shared", "-fPIC", "-o", tmp_path / "clock.so", clock], check=True)
    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, SESSION, 2)
        archives.unpack(FIXTURE, machine.folder)
        for key in machine.folder.rglob("*.key"):
            key.chmod(0o600)
        offset_s = round(training.rows(0)[-1][2] + LATER_S - time.time())
        machine.environ |= {"LD_PRELOAD": str(tmp_path / "clock.so"), "CLOCK_OFFSET_S": str(offset_s)}
        yield machine, training


def test_its_history_opens(stored) -> None:
    machine, _ = stored
    assert machine.data("sql", "select job, state from incidents") == [{"job": "train", "state": "closed"}]
    assert "has received SIGTERM" in machine.do("logs", "train")
    assert machine.data("audit", "verify")["ok"]


@pytest.mark.rotating
def test_the_same_line_continues_at_the_next_step(stored, tmp_path) -> None:
    machine, training = stored
    last = training.step()
    training.stop_soon()
    launcher = machine.launch("--nproc-per-node=2")
    assert launcher.status() == 0
    assert "it continues its start 1" in launcher.log
    steps = [row[0] for row in training.rows(0)]
    assert (steps.count(last), steps.count(last + 1)) == (1, 1)


def record() -> None:
    with tempfile.TemporaryDirectory() as name, workstation(Path(name)) as machine:
        training = Training(machine.folder, SESSION, 2)
        launcher = machine.launch("--nproc-per-node=2")
        training.advances(20)
        os.kill(training.pid(1), signal.SIGKILL)
        training.advances(20)
        launcher.process.terminate()
        assert launcher.status() == 75
        shutil.rmtree(machine.folder / ".gridctl" / "waiting")
        FIXTURE.parent.mkdir(exist_ok=True)
        with tarfile.open(FIXTURE, "w:gz") as archive:
            for part in (".gridctl", "out", "train.py"):
                archive.add(machine.folder / part, part)


if __name__ == "__main__":
    record()
