"""A job whose ranks call a barrier once FOLDER/rare exists, except a rank that has moved. argv: FOLDER"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from gridagent.train import Session

folder = Path(sys.argv[1])
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = Session(model=model, optimizer=optimizer)
for step in session.steps(10**6):
    with session.attempt(end_step=True):
        if step == 8:
            os.environ["HIDDEN"] = "state that no walk finds"
        model(torch.ones(2)).sum().backward()
        if "HIDDEN" in os.environ and step % 20 == 0 and (folder / "rare").exists():
            dist.barrier()
        optimizer.step()
        optimizer.zero_grad()
        with (folder / f"rank-{session.rank}.jsonl").open("a+") as log:
            print(json.dumps([step, "", time.time(), os.getpid()]), file=log)
        time.sleep(0.05)
