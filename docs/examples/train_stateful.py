"""usage: train.py FOLDER STEPS (under torchrun, or one `gridagent exec` for each rank)"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from gridagent.train import Session

folder, steps = Path(sys.argv[1]), int(sys.argv[2])


class Loader:
    """Any object with __iter__, state_dict and load_state_dict; torchdata's StatefulDataLoader is one."""

    def __init__(self, rank: int) -> None:
        self.rank, self.position = rank, 0

    def __iter__(self):
        while self.position < 100:
            self.position += 1  # before the yield: a yielded batch counts as consumed
            yield torch.randn(
                16, 64, generator=torch.Generator().manual_seed(self.rank * 1000 + self.position)
            )
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(1)
model = DistributedDataParallel(
    nn.Sequential(nn.Linear(64, 128), nn.GELU(), nn.Dropout(0.1), nn.Linear(128, 64))
)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
loader = Loader(rank)
totals = {"samples": 0}
torch.manual_seed(100 + rank)

session = Session(model=model, optimizer=optimizer, schedule=schedule, loader=loader, totals=totals)

log = None


def open_log():
    global log
    log = (folder / f"rank-{rank}.txt").open("a")


session.on_takeover(open_log)  # called in a spare once it has taken over the rank
if session.is_owner:
    open_log()

while session.step < steps:
    for batch in session.batches(loader):  # resumes at the right batch after a takeover
        with session.attempt():  # the step is repeated if a peer dies
            loss = (model(batch) - batch).square().mean()
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
            totals["samples"] += len(batch)
            if session.is_owner:  # no side effects while a spare warms up
                print(session.step, float.hex(loss.item()), file=log, flush=True)
                if rank == 0 and session.step % 500 == 499:
                    checkpoint = folder / f"step-{session.step}-epoch-{session.generation}.pt"
                    torch.save(model.module.state_dict(), checkpoint)
                    session.saved(checkpoint)
            session.end_step(loss=loss)  # the step boundary: last in the step, on every rank
        if session.step >= steps:
            break

digests = session.close()
if session.is_owner:
    (folder / f"digests-{rank}.json").write_text(json.dumps(digests))
dist.destroy_process_group()
