"""Reading the main thread's stack from another thread never harms the process."""

import gc
import subprocess
import sys
import threading

import pytest

from gridagent.launcher.site.gridagent_phases import stack_of

#: Collections are frequent, and each lets the main thread run on, into and out of deep calls.
BUSY_SCRIPT = """\
import gc, threading, time
from gridagent.launcher.site.gridagent_phases import Sampler

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0.001)

def sample():
    for _ in range(300):
        sampler.sample()
        time.sleep(0.0005)
    print("sampled", gc.isenabled())

sampler = Sampler()
gc.callbacks.append(lambda *_: threading.current_thread() is thread and time.sleep(0.001))
thread = threading.Thread(target=sample)
gc.set_threshold(20)
thread.start()
while thread.is_alive():
    descend(400)
    time.sleep(0.001)
"""


@pytest.mark.quick
def test_a_collection_during_a_sample_does_not_crash_the_process() -> None:
    done = subprocess.run([sys.executable, "-c", BUSY_SCRIPT], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout, done.stderr) == (0, "sampled True\n", "")


def test_a_stack_begins_with_the_innermost_call_and_the_collector_stays_off() -> None:
    gc.disable()
    try:
        stack = stack_of(threading.get_ident())
        assert not gc.isenabled()
    finally:
        gc.enable()
    assert [code for code, *_ in stack[:2]] == [stack_of.__code__, sys._getframe().f_code]
    assert stack_of(-1) == []
