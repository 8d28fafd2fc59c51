"""The launchers of pods as processes on loopback addresses, with a script that needs no torch."""

import os
import subprocess
import sys

import pytest

from support.fleets.agents import DEADLINE_S, free_port, wait_for

LAUNCHER = """
import sys
from gridagent.common.clock import SystemClock
from gridagent.common.home import Home
from gridagent.runner.placement.pod.layout import Layout
from gridagent.runner.placement.pod.main import PodLauncher
hosts, index, port = ["127.0.0.11", "127.0.0.12", "127.0.0.13"], int(sys.argv[1]), int(sys.argv[2])
layout = Layout("lm", "uid", index, hosts[index], hosts, 1, 1, port + 1)
words = ["exec", "--home=.", "--", "sh", "-c", sys.argv[3]]
sys.exit(PodLauncher(Home("."), layout, words, SystemClock()).run())
"""
SCRIPT = """trap 'exit 0' TERM; echo $RANK/$WORLD_SIZE >>started
until [ -s status ]; do sleep .1; done; exit $((RANK * $(cat status)))"""


@pytest.fixture
def start(tmp_path):
    (tmp_path / "pods").mkdir()
    (tmp_path / "pods/cordoned").touch()  # so no spare imports torch
    port, started = free_port(), []

    def start_pod(index: int) -> subprocess.Popen[bytes]:
        variables = os.environ | {"POD_NAME": f"lm-{index}", "POD_IP": f"127.0.0.{11 + index}"}
        argv = [sys.executable, "-c", LAUNCHER, str(index), str(port), SCRIPT]
        started.append(subprocess.Popen(argv, cwd=tmp_path, env=variables))
        return started[-1]

    yield start_pod
    for process in started:
        process.terminate()
        process.wait(DEADLINE_S)


def both_run(tmp_path) -> None:
    wait_for("both ranks run", lambda: sorted((tmp_path / "started").read_text().split()) == ["0/2", "1/2"])


@pytest.mark.parametrize("status", [0, 3])
def test_every_pod_exits_as_the_training_did(start, tmp_path, status):
    pods = [start(0), start(1)]
    both_run(tmp_path)
    (tmp_path / "status").write_text(str(status))
    assert [pod.wait(DEADLINE_S) for pod in pods] == [status] * 2


def test_a_script_that_exits_with_0_on_eviction_does_not_complete_the_job(start, tmp_path):
    evicted, _ = start(0), start(1)
    both_run(tmp_path)
    evicted.terminate()
    assert evicted.wait(DEADLINE_S) == 76
