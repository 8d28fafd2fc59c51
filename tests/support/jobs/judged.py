"""A loop with a Session that goes wrong as its files say. usage: judged.py OUT STOP

Each of these files in OUT names a step. `kill`: rank 0 dies after it, once. `bend`: the loss is another from
it on, in a process that has begun after such a death. `nan`: its update spoils the weights. `overflow`: it
and the next four have a NaN loss and no update, as under a gradient scaler.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from gridagent.train import Session

out, stop = Path(sys.argv[1]), Path(sys.argv[2])


def step_in(path: Path) -> int:
    return int(path.read_text() or 10**9) if path.exists() else 10**9


dist.init_process_group("grid")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
session = Session(model=model, optimizer=optimizer)
for step in session.steps(10**6):
    with session.attempt():
        inputs = torch.randn(16, 4)
        optimizer.zero_grad()
        loss = (model(inputs) - inputs.sum(1, True).sin()).square().mean()
        if step >= step_in(out / "bend") and not (out / "kill").exists():
            loss = loss * 1.5
        has_overflow = 0 <= step - step_in(out / "overflow") < 5
        if has_overflow or step == step_in(out / "nan"):
            loss = loss * torch.nan
        loss.backward()
        if not has_overflow:
            optimizer.step()
        time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
        if session.is_owner:
            with open(out / f"rank-{rank}.jsonl", "a+") as log:
                print(json.dumps([step, loss.item().hex(), time.time(), os.getpid()]), file=log)
        session.end_step(loss=loss)
    if session.is_owner and rank == 0 and step == step_in(out / "kill"):
        (out / "kill").unlink()
        os.kill(os.getpid(), signal.SIGKILL)
    if session.is_owner and session.step >= step_in(stop):
        break
