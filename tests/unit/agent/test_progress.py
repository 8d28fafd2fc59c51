"""What counts as a rank's progress, and where its processes are."""

import os
import subprocess
import sys
import time

import pytest

from gridagent.inject.hook import STACKS_SIGNAL
from gridagent.node.exits.stacks import main_thread, stacks_of
from gridagent.runner import hook
from gridagent.runner.restarts.progress import ProgressMeter, Sample
from gridagent.runner.restarts.storage import StorageTest
from support.fleets.agents import wait_for


def trained(*, start_up_s=0, collectives=True):
    progress = ProgressMeter()
    for t_s in range(start_up_s + 20):
        step = max(0, t_s - start_up_s)
        progress.take(Sample(t_s, step if collectives else -1, step, step))
    return progress, Sample(t_s, step if collectives else -1, step, step)


def goes_on(progress, last, **beside):
    """Return whether it still progresses while only others write."""
    for later_s in range(1, 20):
        progress.take(last._replace(t_s=last.t_s + later_s, all_marks=-later_s, **beside))
    return progress.has_progressed


@pytest.mark.parametrize("collectives", [True, False])
def test_a_trackers_writes_are_no_progress_but_an_upload_is(collectives):
    assert not goes_on(*trained(collectives=collectives), other_cpu_s=0.02, moved_bytes=5000)
    assert goes_on(*trained(collectives=collectives), moved_bytes=5_000_000)


def test_a_child_that_does_the_work_counts_only_in_a_job_without_collectives():
    assert goes_on(*trained(collectives=False), other_cpu_s=1.0)
    assert goes_on(*trained(collectives=False), waits_for_child=True)
    assert not goes_on(*trained(), other_cpu_s=1.0)


def test_writing_the_stacks_is_no_progress():
    progress, last = trained()
    progress.take(last._replace(t_s=last.t_s + 1, stacks_bytes=900))
    progress.take(last._replace(t_s=last.t_s + 2, stacks_bytes=900, own_marks=-1))
    assert not progress.has_progressed


def test_any_write_counts_during_the_start_up():
    assert goes_on(ProgressMeter(), Sample(0, -1, 0, 0))


def test_a_silent_start_up_is_no_usual_pause_but_an_evaluation_is():
    progress, last = trained(start_up_s=1200)
    assert (progress.longest_quiet_s, progress.rhythm_s) == (1, 1.0)
    progress.take(last._replace(t_s=last.t_s + 50, collectives=99))
    assert (progress.longest_quiet_s, progress.rhythm_s) == (50, 1.0)


def test_the_stack_of_a_python_that_holds_its_gil_is_taken_and_it_lives_on():
    code = (
        "import ctypes, threading, time\n"
        "threading.Thread(target=time.sleep, args=[999], daemon=True).start()\n"
        "def spin():\n    print(flush=True)\n    while True: ctypes.PyDLL(None).sleep(999)\nspin()"
    )
    environ = hook.with_hook(os.environ, None)
    with subprocess.Popen([sys.executable, "-c", code], env=environ, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            where = ["<string>:5 in spin", "<string>:6 in <module>"]
            wait_for("it is there", lambda: main_thread(stacks_of(child.pid)) == where)
            assert child.poll() is None
        finally:
            child.kill()


BUSY_THREADS = """
import threading, time
def deep(left): return deep(left - 1) if left else sum(one for one in range(9))
def churn():
    while True:
        (thread := threading.Thread(target=lambda: [deep(40) for _ in range(20)])).start()
        thread.join()
threading.Thread(target=churn, daemon=True).start()
print(flush=True)
time.sleep(999)
"""


def test_taking_stacks_does_not_crash_a_process_whose_other_threads_run():
    environ = hook.with_hook(os.environ, None)
    with subprocess.Popen([sys.executable, "-c", BUSY_THREADS], env=environ, stdout=subprocess.PIPE) as child:
        try:
            child.stdout.readline()
            for _ in range(500):
                child.send_signal(STACKS_SIGNAL)
                time.sleep(0.002)
            wait_for("it answers", lambda: main_thread(stacks_of(child.pid) or ""))
            assert child.poll() is None
        finally:
            child.kill()


def test_a_process_without_the_hook_is_not_signalled():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert stacks_of(child.pid) is None
    assert child.returncode == 0


def test_a_folder_that_the_script_has_removed_is_no_outage(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (data := tmp_path / "data").mkdir()
    test = StorageTest(["python", f"--data={data}", "missing"])
    data.rmdir()
    assert (test.problem(), list(tmp_path.iterdir())) == ("", [])
