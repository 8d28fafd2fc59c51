"""Let two jobs train in turns, so that the machine's drift hits both alike. See `benchmarks/budget.py`.

FOLDER/NAME.turn has a number of steps, when to begin, and perhaps "save": then the first step saves with
DCP's `async_save`. The job adds each turn's duration to FOLDER/NAME.turns, and the processor time of rank
0's training thread to FOLDER/NAME.thread.
"""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

# On a library's module, which a recovery does not take back as it does the script's variables.
vars(time)["turns"] = {"left": 0}


def step_ended(folder: Path, name: str, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    state = vars(time)["turns"]
    state["left"] -= 1
    if state["left"] > 0:
        return
    if saving := state.pop("saving", None):
        saving.result()
    if (began_s := state.pop("began_s", None)) and dist.get_rank() == 0:
        ended_s = time.perf_counter()
        with (folder / f"{name}.thread").open("a") as log:
            print(time.thread_time() - state["thread_s"], file=log)
        with (folder / f"{name}.turns").open("a") as log:
            print(ended_s - began_s, file=log)
    (folder / f"{name}-{dist.get_rank()}.pid").write_text(str(os.getpid()))
    while not (text := (folder / f"{name}.turn").read_text()) or text == state.get("last"):
        time.sleep(0.02)
    steps, begin_unix_s, *more = text.split()
    time.sleep(max(0.0, float(begin_unix_s) - time.time()))
    state.update(last=text, left=int(steps), began_s=time.perf_counter(), thread_s=time.thread_time())
    if more:
        state["saving"] = _save(folder, model, optimizer)


def _save(folder: Path, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> object:
    import torch.distributed.checkpoint as dcp

    state = vars(time)["turns"]
    if "group" not in state:
        state["group"] = dist.new_group(backend="gloo")
    content = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    return dcp.async_save(content, checkpoint_id=folder / "dcp", process_group=state["group"])
