"""The training image of docs/deploy/kubernetes.md, on a base whose Python belongs to its distribution."""

import re
import subprocess
from pathlib import Path

import pytest

from support.kubernetes.programs import REPOSITORY


def test_pip_accepts_the_documented_command(tmp_path: Path) -> None:
    if not (Path("/usr/bin/pip").exists() and any(Path("/usr/lib").glob("python3*/EXTERNALLY-MANAGED"))):
        pytest.skip("needs an externally managed Python with pip: apt-get install python3-pip")
    (command,) = re.findall(
        r"RUN (.*pip install.*) /tmp/agent", (REPOSITORY / "docs/deploy/kubernetes.md").read_text()
    )
    # Nothing is installed: pip looks for the package only after it has accepted the environment.
    argv = ["sh", "-c", f"{command} --no-index {tmp_path}/absent"]
    done = subprocess.run(argv, env={"PATH": "/usr/bin:/bin"}, capture_output=True, text=True, check=False)
    assert "externally-managed-environment" not in done.stderr
    assert f"{tmp_path}/absent" in done.stderr
