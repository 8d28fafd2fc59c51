"""`gridctl rehearse --local`: measure what a slot costs on all GPUs at once, or on the CPU."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from gridagent.wire.rehearsal import SlotCost
from gridctl.demo.assumptions import end_process

#: To import torch, and to train some forty small steps.
DEADLINE_S = 600.0
_COMMAND = (sys.executable, "-P", "-m", "gridagent.train.rehearsal.slot_cost")


def measure_slots(
    gpus: Sequence[str], env: Mapping[str, str], deadline_s: float = DEADLINE_S
) -> list[SlotCost]:
    """Return a result for each GPU, or one for the CPU. `gpus`: names for CUDA_VISIBLE_DEVICES."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("GRIDAGENT_")}
    places = {f"GPU {number}": name for number, name in enumerate(gpus)} or {"CPU": ""}
    until_s = time.monotonic() + deadline_s
    with contextlib.ExitStack() as stack:
        argv = [*_COMMAND, stack.enter_context(tempfile.TemporaryDirectory()), str(len(places))]
        started = {}
        for place, visible in places.items():
            log = stack.enter_context(tempfile.TemporaryFile())
            # One thread, as torchrun gives each rank.
            variables = {"OMP_NUM_THREADS": "1", **own, **env, "CUDA_VISIBLE_DEVICES": visible}
            process = subprocess.Popen(argv, env=variables, stdout=log, stderr=subprocess.DEVNULL)
            stack.callback(end_process, process)
            started[place] = process, log
        results = []
        for place, (process, log) in started.items():
            try:
                status = process.wait(max(0.0, until_s - time.monotonic()))
                log.seek(0)
                found = msgspec.json.decode(log.read().rstrip().rpartition(b"\n")[2], type=SlotCost)
            except subprocess.TimeoutExpired:
                found = SlotCost(state="unmeasured", text=f"no answer within {deadline_s:g} s")
            except msgspec.DecodeError:
                found = SlotCost(state="unmeasured", text=f"its process ended with {status}")
            results.append(replace(found, device=place))
    return results
