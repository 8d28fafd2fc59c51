"""A job that every runbook can act on. Its argument names how it divides a step: shares, portion or whole."""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session


class Loader:
    def __init__(self, rank):
        self.position = rank

    def __iter__(self):
        while True:
            self.position += 1
            yield torch.full((2, 4), self.position % 5 / 5)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def parts(batch):
    if sys.argv[1] == "portion":
        return session.portion([batch] * 8)
    return ((share, 1) for share in (session.shares(batch, Loader) if sys.argv[1] == "shares" else [batch]))


dist.init_process_group("grid")
torch.manual_seed(0)
model, loader = nn.parallel.DistributedDataParallel(nn.Linear(4, 4)), Loader(dist.get_rank())
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
session = Session(model=model, optimizer=optimizer, loader=loader)
for batch in session.batches(loader):
    with session.attempt(end_step=True):
        time.sleep(0.2)  # few steps keep the fixture small
        for part, weight in parts(batch):
            ((model(part) - part).square().mean() * weight).backward()
        optimizer.step()
        optimizer.zero_grad()
