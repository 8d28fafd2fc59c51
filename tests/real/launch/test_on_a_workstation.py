"""Containers on a workstation: Podman, which stands for Docker, and gridctl in a folder beside an image."""

import json
import os
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.fleets.agents import wait_for
from support.fleets.one_line import PACE, SESSION, Training, workstation
from support.programs import need
from support.services.images import CHECKOUT, IN_IMAGE, Image, has_image

pytestmark = pytest.mark.rotating


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_in_podman_a_restart_and_sigterm_change_no_loss(tmp_path, record_property) -> None:
    need("podman", "runc")
    for column in ("restart", "preemption"):
        record_property(
            "launchers", json.dumps({"row": "`podman run IMAGE gridctl launch`", "column": column})
        )
    with workstation(tmp_path / "project") as machine:
        training, image = Training(machine.folder, SESSION, 2), Image(tmp_path, machine.folder)
        line = [*image.podman(machine.folder, PACE), f"{Path(sys.executable).parent}/gridctl", "launch"]
        line += ["--nproc-per-node=2", "--", "python", "train.py", "out", "stop"]

        def ranks() -> list[dict]:
            return wait_for("it trains", lambda: (machine.data("jobs", "train") or {}).get("ranks"))

        for is_last in (False, True):
            container = subprocess.Popen(line)
            try:
                training.advances(30)
                wait_for("checkpoints are on", lambda: all(r["protection"].get("saving") for r in ranks()))
                if is_last:
                    plan = machine.data("recover", "restart", "train")
                    machine.do("recover", "apply", plan["id"], "--yes", "--reason", "a test")
                    training.advances()
                    training.stop_soon()
                else:
                    container.send_signal(signal.SIGTERM)
                assert container.wait(120) == (0 if is_last else 75)
            finally:
                container.terminate()
                container.wait()
        training.check_against_torchrun(tmp_path / "reference")


def test_gridctl_comes_from_a_mounted_folder_and_the_images_packages_stay(tmp_path) -> None:
    need("apptainer")
    with workstation(tmp_path / "project") as machine:
        training, image = Training(machine.folder, SESSION, 2), Image(tmp_path, machine.folder)
        inside = shlex.split(image.apptainer("--userns"))
        listed = [*inside, "python", "-m", "pip", "list", "--disable-pip-version-check"]
        before = subprocess.check_output(listed)
        subprocess.run(
            [*inside, "python", "-m", "venv", "--without-pip", "gridctl-env"], cwd=machine.folder, check=True
        )
        # The machine's pip, since only it is set up for an index.
        pip = [
            sys.executable,
            "-m",
            "pip",
            "--python",
            "gridctl-env",
            "install",
            "-q",
            "--no-compile",
            CHECKOUT,
        ]
        subprocess.run([*pip, "-c", CHECKOUT / "constraints.txt"], cwd=machine.folder, check=True)
        assert not list(machine.folder.glob("gridctl-env/lib/*/site-packages/torch*"))
        check = f"import typing_extensions as own; assert own.__file__.startswith('{IN_IMAGE}')\n"
        (machine.folder / "train.py").write_text(SESSION.read_text() + check)
        line = [
            *inside,
            "gridctl-env/bin/gridctl",
            "launch",
            "--nproc-per-node=2",
            "python",
            "train.py",
            "out",
            "stop",
        ]
        with subprocess.Popen(line, cwd=machine.folder, env=machine.environ) as job:
            try:
                training.advances(30)
                stays, killed = training.pid(0), training.pid(1)
                os.kill(killed, signal.SIGKILL)
                training.advances()
                assert (training.pid(0), has_image(training.pid(1))) == (stays, True)
            finally:
                training.stop_soon()
        assert (job.returncode, subprocess.check_output(listed)) == (0, before)
        training.check_against_torchrun(tmp_path / "reference")
