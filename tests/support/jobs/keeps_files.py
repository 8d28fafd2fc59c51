"""A `Session` script that logs and rotates its saves as scripts do. Rank 1 dies once, just after that."""

import csv
import json
import logging
import math
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

from gridagent.train import Session


def step_in(name: str) -> float:
    return int(Path(name).read_text()) if os.path.exists(name) else math.inf


dist.init_process_group("grid")
rank = dist.get_rank()
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
loader = torch.utils.data.DataLoader(torch.randn(10_000, 4), batch_size=2)
logging.basicConfig(filename=f"out/messages-{rank}.log", level=logging.INFO, format="%(message)s")
table = open(f"out/metrics-{rank}.csv", "w", newline="")  # noqa: SIM115
rows = csv.writer(table)
rows.writerow(["step", "loss"])
session = Session(model=model, optimizer=optimizer, loader=loader)
for batch in session.batches(loader):
    with session.attempt():
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
        step = session.step
        rows.writerow([step, loss.item()])
        table.flush()
        for name in (f"out/log-{rank}.jsonl", "out/all-ranks.jsonl"):
            with open(name, "a") as log:
                print(json.dumps([rank, step]), file=log)
        logging.getLogger(__name__).info("%d", step)
        with open(f"out/rank-{rank}.jsonl", "a+") as log:
            print(json.dumps([step, loss.item().hex(), time.time(), os.getpid()]), file=log)
        if step == step_in("fatal"):
            os.rename(f"out/latest-{rank}.txt", f"out/previous-{rank}.txt")
        if step in (0, step_in("fatal")):
            Path(f"out/latest-{rank}.txt").write_text(str(step))
        if step == step_in("fatal") and rank == 1 and session.is_owner and not os.path.exists("died"):
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        session.end_step(loss=loss)
    if session.is_owner and session.step >= step_in("stop"):
        break
table.close()
session.close()
del model
dist.destroy_process_group()
