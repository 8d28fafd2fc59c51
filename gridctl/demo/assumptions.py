"""`gridctl rehearse --local`: check on two GPUs what the simulation assumes, each under a deadline."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence

from gridagent.wire.rehearsal import ASSUMPTIONS
from gridctl.demo.fleet import free_port
from gridctl.model.recovery.rehearsals import AssumptionResult

#: For two processes to import torch and connect NCCL, and for the check.
DEADLINE_S = 120.0
_COMMAND = (sys.executable, "-P", "-m", "gridagent.train.rehearsal.assumptions")


def check_assumptions(gpus: Sequence[str], env: Mapping[str, str]) -> Iterator[AssumptionResult]:
    """Yield each result as it comes. `gpus`: two names for CUDA_VISIBLE_DEVICES."""
    own = {name: value for name, value in os.environ.items() if not name.startswith("GRIDAGENT_")}
    job = {"CUDA_VISIBLE_DEVICES": ",".join(gpus), "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1"}
    for name, (text, is_needed) in ASSUMPTIONS.items():
        state, found = run_ranks([*_COMMAND, name], {**own, **env, **job}, DEADLINE_S)
        yield AssumptionResult(name=name, text=text, is_needed=is_needed, state=state, found=found)


def run_ranks(argv: Sequence[str], env: Mapping[str, str], deadline_s: float) -> tuple[str, str]:
    """Run two ranks. Return an `AssumptionResult`'s state, and the last line of the rank that decides it."""
    port, until_s = str(free_port()), time.monotonic() + deadline_s
    with contextlib.ExitStack() as stack:
        logs, ranks = [stack.enter_context(tempfile.TemporaryFile()) for _ in range(2)], []
        for rank, log in enumerate(logs):
            own = {**env, "RANK": str(rank), "MASTER_PORT": port}
            ranks.append(subprocess.Popen(argv, env=own, stdout=log, stderr=subprocess.DEVNULL))
            stack.callback(end_process, ranks[-1])
        while not any(statuses := [rank.poll() for rank in ranks]) and None in statuses:
            if time.monotonic() > until_s:
                return "hung", f"no answer within {deadline_s:g} s"
            time.sleep(0.05)
        at = next((at for at, status in enumerate(statuses) if status), 0)
        logs[at].seek(0)
        last = logs[at].read().decode(errors="replace").removesuffix("\n").rpartition("\n")[2]
    if statuses[at]:
        return "differs", last if statuses[at] == 1 and last else f"rank {at} ended with {statuses[at]}"
    return "holds", last


def end_process(process: "subprocess.Popen[bytes]") -> None:
    """Kill a process that uses a GPU."""
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # it may hang in the driver
        process.wait(10)
