"""The job of checkpoints.py: one rank that trains while each save method runs in turn.

usage: checkpointed.py FOLDER STEPS MEGABYTES ROWS ROUNDS PEERS_ROUNDS. Writes FOLDER/results.json.
"""

import json
import os
import shutil
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from drilled import sized

from gridagent.train import Session
from gridagent.train.rank.inventory import entry_bytes

FOLDER, MEGABYTES, ROWS, ROUNDS, PEERS_ROUNDS = Path(sys.argv[1]), *map(int, sys.argv[3:7])
OUT = FOLDER / "out"
#: Starts a save and returns a function that reports whether it is durable.
Save = Callable[[], Callable[[], bool]]

dist.init_process_group("grid")
model = sized(MEGABYTES)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
model(torch.randint(256, (ROWS,))).sum().backward()
optimizer.step()
optimizer.zero_grad()
session = Session(model=model, optimizer=optimizer)


def step(*, learn: bool = True) -> float:
    began_s = time.perf_counter()
    if learn:
        (model(torch.randint(256, (ROWS,))) - torch.randn(ROWS, 1)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
    session.end_step()
    return time.perf_counter() - began_s


def state() -> dict:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def to_file(write: Callable) -> Callable[[], bool]:
    with (OUT / "state").open("wb") as file:
        write(file)
        file.flush()
        os.fsync(file.fileno())
    return lambda: True


def dcp_save() -> Callable[[], bool]:
    dcp.save(state(), checkpoint_id=OUT, no_dist=True)
    return lambda: True


def gridctl() -> Callable[[], bool]:
    """What `end_step` does when one is due."""
    saver, at = session.saver, session.step
    saver._take(saver._shard(saver.status.order, None, 0.0), 0)
    return lambda: saver.status.step == at or (saver.status.trouble and sys.exit(saver.status.trouble))


SAVES: dict[str, Save] = {
    "write and fsync": lambda: to_file(
        lambda file: file.writelines(map(entry_bytes, session.state.inventory()))
    ),
    "torch.save and fsync": lambda: to_file(lambda file: torch.save(state(), file)),
    "dcp.save": dcp_save,
    "dcp.async_save": lambda: dcp.async_save(state(), checkpoint_id=OUT, no_dist=True).done,
    "gridctl": gridctl,
}


def clear() -> None:
    shutil.rmtree(OUT, ignore_errors=True)
    OUT.mkdir()
    os.sync()


def alone_s(save: Save) -> float:
    began_s = time.perf_counter()
    done = save()
    while not done():
        time.sleep(0.002)
    return time.perf_counter() - began_s


def measure(save: Save) -> dict[str, float]:
    """Measure a save during training and, if it runs in the background, again without training."""
    clear()
    quiet_s, began_s = [step(), step()], time.perf_counter()
    done = save()
    total_s = blocked_s = time.perf_counter() - began_s
    background = not done()
    steps_s = [blocked_s + step()]
    while not done():
        steps_s.append(step())
    quiet_s += [step(), step()]
    usual_s = statistics.median(quiet_s)
    if background:
        clear()
        total_s = alone_s(save)
    lost_s = max(blocked_s, sum(steps_s) - usual_s * len(steps_s))
    return {
        "usual": usual_s,
        "noise": max(quiet_s) / usual_s,
        "blocked": blocked_s,
        "lost": lost_s,
        "worst": max(steps_s) / usual_s,
        "total": total_s,
    }


while session.saver.status is None:
    step(learn=False)
    time.sleep(0.1)
step()
step()
results: dict[str, list[dict[str, float]]] = {}
for number in range(ROUNDS):
    for name, save in SAVES.items():
        if number < PEERS_ROUNDS or name in ("write and fsync", "gridctl"):
            results.setdefault(name, []).append(measure(save))
step(learn=False)
alone_s(gridctl)
(FOLDER / "results.json").write_text(json.dumps(results))
session.close()
