"""The checkout, and the output of the programs of Kubernetes."""

import subprocess
from pathlib import Path

REPOSITORY = Path(__file__).parents[3]


def output(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.args}: {done.stdout}{done.stderr}"
    return done.stdout
