"""What a runner sees of real processes."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from gridagent.common.local.environment import TASK
from gridagent.node.exits.process import state
from gridagent.runner.hook import with_hook
from gridagent.runner.tree import read_process
from gridctl.launch.processes import Processes
from support.fleets.agents import wait_for

ENDS_ITS_MAIN_THREAD = """
import ctypes, os, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(0)
"""


@pytest.fixture
def cat() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={**os.environ, TASK: "t"}) as process:
        yield process
        process.kill()


def test_a_process_is_seen_until_it_is_a_zombie(cat: subprocess.Popen[bytes]) -> None:
    cat.send_signal(signal.SIGSTOP)
    wait_for("it has stopped", lambda: state(cat.pid) == "T")
    assert read_process(cat.pid)[:3] == (cat.pid, "T", os.getpid())
    cat.kill()
    os.waitid(os.P_PID, cat.pid, os.WEXITED | os.WNOWAIT)
    assert read_process(cat.pid) is None
    cat.wait()
    assert read_process(cat.pid) is None


def test_a_zombie_whose_thread_lives_has_not_exited() -> None:
    with subprocess.Popen([sys.executable, "-c", ENDS_ITS_MAIN_THREAD], stdin=subprocess.PIPE) as process:
        wait_for("its main thread has ended", lambda: state(process.pid) == "Z")
        assert read_process(process.pid).state == "Z"


def test_only_what_has_a_ranks_variables_was_left_by_it(cat: subprocess.Popen[bytes]) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        wait_for("the rank's process is found", lambda: cat.pid in Processes().left_by_ranks())
        assert other.pid not in Processes().left_by_ranks()


def test_the_runner_of_a_borrowed_spare_works_in_a_python_without_packages(tmp_path) -> None:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path], check=True)
    code = "from gridagent.runner.tree import descendants; print(descendants())"
    done = subprocess.run(
        [tmp_path / "bin/python", "-c", code], env=with_hook({}, None), cwd=tmp_path, capture_output=True
    )
    assert done.stdout == b"[]\n", done.stderr
