"""What all generated scripts share: the job's settings, its record of losses, and its habits."""

import atexit
import gc
import io
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

# A fifth of a job's CPU time would go to collections during its imports. `begin` turns them on again.
gc.disable()

JOB = json.loads(Path("job.json").read_text())
SETTINGS = JOB["settings"]
RANK = int(os.environ["RANK"])
RANKS = int(os.environ["WORLD_SIZE"])
SAMPLES = 160 if JOB["is_long"] else 44
#: This is the run whose checkpoint the job will resume from. It stops early.
IS_EARLIER = "TWIN_EARLIER" in os.environ
_PAUSE_S = float(os.environ.get("TWIN_PAUSE_S", 0))
_PLACE = "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_RANK OMP_NUM_THREADS"
#: Rank 0 waits this long for something outside. Only a paced run waits, since that changes no result.
_OUTSIDE_S = 130 if _PAUSE_S and RANK == 0 else 0
_open_logs = []
_clock = {}
_batches = itertools.count(1)


def has(habit):
    return habit in JOB["habits"]


def note(name, value):
    with open(f"notes-{RANK}.txt", "a+") as notes:
        print(name, value, file=notes)


def noise():
    """Return a number for an augmentation that no seed decides."""
    return random.SystemRandom().gauss(0, 0.01) if has("augments_unseeded") else 0.0


def _really_in(name):
    """gridctl's output guard does not cover `FileIO`."""
    with io.FileIO(name) as file:
        return file.readall().split()


def _wait_at_the_gate():
    """Count the batch, and hold rank 0 while the test prepares a fault. A warm-up does neither."""
    pid = str(os.getpid()).encode()
    with open(f"../pids-{RANK}", "ab+") as pids:
        pids.write(pid + b"\n")
    if _really_in(f"../pids-{RANK}")[-1:] != [pid]:  # the guard has hidden the line
        return
    with io.FileIO(f"../batches-{RANK}", "a") as batches:
        batches.write(pid + b"\n")
    count = len(_really_in(f"../batches-{RANK}"))
    while RANK == 0 and count >= int(_really_in("../gate")[0]):
        time.sleep(0.02)


def record(loss):
    """Note a training batch's loss, and let the batch take its time."""
    with open(f"losses-{RANK}.txt", "a+") as losses:
        print(float(loss.detach()).hex(), file=losses)
    if has("keeps_a_clock"):
        _clock["last_unix_s"] = time.time()
    for log in _open_logs:
        print("a batch", file=log)
    time.sleep(_PAUSE_S)
    if "TWIN_FAULTS" in os.environ:
        _wait_at_the_gate()
    if next(_batches) == 15 and has("waits_for_an_evaluation"):
        time.sleep(_OUTSIDE_S)


def begin(script):
    import numpy as np
    import torch

    gc.freeze()
    gc.enable()
    random.seed(1)
    np.random.seed(1)
    torch.manual_seed(1)
    if has("reads_its_path"):
        note("paths", [script, sys.argv, sys.path[0], os.getcwd(), sys.modules["__main__"].__spec__])
    if has("reads_its_place"):
        note("place", {name: os.environ.get(name) for name in _PLACE.split()})
    if has("sets_threads") or has("reads_its_place"):
        note("threads", torch.get_num_threads())
    if has("handles_sigterm"):
        signal.signal(signal.SIGTERM, lambda *_: note("signal", "TERM"))
    if has("keeps_a_log_open"):
        _open_logs.append(open(f"open-{RANK}.log", "w"))  # noqa: SIM115
        atexit.register(_open_logs[0].close)
    if has("saves_at_exit"):
        atexit.register(note, "exit", "reached")


def end(model, kept):
    import numpy as np
    import torch

    torch.save({"weights": model.state_dict(), **kept.result()}, f"final-{RANK}.pt")
    note("next random numbers", [random.random(), np.random.rand(), torch.rand(1).item()])
    if has("runs_a_program"):
        note("program", subprocess.check_output([sys.executable, "-c", "print(6 * 7)"]))
    if has("uploads_at_the_end"):
        time.sleep(_OUTSIDE_S)
    if has("calls_exit"):
        sys.exit(0)


def compile_nothing():
    """torchao compiles its optimizers' steps, which takes a minute. They also run as they are."""
    import torch

    torch.compiler.set_stance("force_eager")
