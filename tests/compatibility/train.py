"""A job whose weights are the same on any processor: nothing is summed but two ranks' gradients.

It runs in its folder, waits at the step that the file `limit` names, and appends its weights' digests to
`rank-R.txt`.
"""

import hashlib
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session


class Distance(nn.Module):
    def __init__(self):
        super().__init__()
        self.point = nn.Parameter(torch.ones(64))
        self.register_buffer("seen", torch.zeros(()))

    def forward(self, batch):
        self.seen += 1
        return (self.point - batch).square()


class Loader:
    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield torch.arange(64) % (self.position % 5 + 2)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def is_wanted():
    """Does a plan wait for the end of this step, on any rank?"""
    wanted = Path(f"wanted-{session.step}")
    if session.attention:
        wanted.touch()
    return wanted.exists()


dist.init_process_group("grid")
torch.manual_seed(dist.get_rank())
model, loader, totals = nn.parallel.DistributedDataParallel(Distance()), Loader(), {"steps": 0}
optimizer = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
session = Session(model=model, optimizer=optimizer, loader=loader, totals=totals)
for batch in session.batches(loader):
    with session.attempt():
        time.sleep(0.02)
        totals["steps"] += 1
        losses = model(batch + torch.randint(4, (64,)) + totals["steps"] % 2)
        losses.mean().backward()
        while session.is_owner and session.step >= int(Path("limit").read_text()) and not is_wanted():
            Path(f"waits-{session.rank}-{session.step}").touch()
            time.sleep(0.02)
        optimizer.step()
        optimizer.zero_grad()
        if session.is_owner:
            digest = hashlib.sha256(str([model.module.point.tolist(), model.module.seen]).encode())
            with Path(f"rank-{session.rank}.txt").open("a") as file:
                print(session.step, digest.hexdigest()[:16], file=file)
        session.end_step(loss=losses.max())
