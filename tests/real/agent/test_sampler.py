"""Reading the main thread's stack from another thread never harms the process."""

import gc
import subprocess
import sys
import threading

import pytest

from gridagent.inject.monitor.phases import stack_of

#: Collections are frequent, and each lets the main thread run on, into and out of deep calls.
BUSY_SCRIPT = """\
import gc, threading, time
from gridagent.inject.monitor.phases import Sampler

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


WAITING_SCRIPT = """\
import threading, time
from gridagent.inject.monitor.phases import Sampler

def get_batch():
    turn.acquire()

def is_at_rest(in_data):
    total_s, data_s = (sampler.split() or [0, 0])[:2]
    delay_s = sampler.delay_s
    for _ in range(10):
        time.sleep(0.005)
        sampler.sample()
    now_total_s, now_data_s = sampler.split()[:2]
    share = (now_data_s - data_s) / max(now_total_s - total_s, 1e-9)
    return now_total_s > total_s and round(share, 1) == in_data and sampler.delay_s == delay_s

def sample():
    for in_data in (True, False):
        while not is_at_rest(in_data):
            pass
        turn.release()

turn, sampler = threading.Semaphore(0), Sampler()
threading.Thread(target=sample).start()
get_batch()
turn.acquire()
print("followed")
"""


@pytest.mark.quick
def test_samples_of_a_sleeping_thread_count_for_its_phase_and_cost_it_nothing() -> None:
    done = subprocess.run([sys.executable, "-c", WAITING_SCRIPT], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout, done.stderr) == (0, "followed\n", "")


STAGE_SCRIPT = """\
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore
from gridagent.inject.monitor.phases import _pipeline_stage

dist.init_process_group("fake", store=FakeStore(), rank=5, world_size=8)
print(_pipeline_stage())
init_device_mesh("cpu", (4, 2), mesh_dim_names=("pp", "dp"))
print(_pipeline_stage())
"""


def test_a_rank_finds_its_pipeline_stage_in_torchs_groups() -> None:
    done = subprocess.run([sys.executable, "-c", STAGE_SCRIPT], capture_output=True, text=True, timeout=120)
    assert done.stdout.split() == ["-1", "2"], done.stderr
