"""Finds the programs of Kubernetes: where `make test WHOLE=1` installs them, or on the PATH."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[3]
SEARCHED = f"{REPOSITORY / '.venv/kubernetes/bin'}{os.pathsep}{os.environ['PATH']}"
DEBIAN = {"etcd": "etcd-server", "ctr": "containerd", "busybox": "busybox-static", "ip": "iproute2"}


def program(name: str) -> str:
    """The program's path. Without it the test is skipped."""
    if found := shutil.which(name, path=SEARCHED):
        return found
    if name.startswith(("kube", "helm")):
        pytest.skip(f"{name} missing: put it on the PATH, or install micromamba and `make .venv/kubernetes`")
    pytest.skip(f"{name} missing: apt-get install {DEBIAN.get(name, name)}")


def output(done: subprocess.CompletedProcess[str]) -> str:
    assert done.returncode == 0, f"{done.args}: {done.stdout}{done.stderr}"
    return done.stdout
