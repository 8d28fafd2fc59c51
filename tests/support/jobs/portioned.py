"""Twelve micro-batches a step through `session.portion`; rank 1 is slow. argv: FOLDER STEPS.

Every step's gradient is compared with that of the whole batch, computed without DDP. A rank appends
"STEP MICRO_BATCHES ERROR" to FOLDER/shares-R.txt.
"""

import copy
import time

import data
import record
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session

dist.init_process_group("grid")
torch.manual_seed(7)
layers = nn.Sequential(nn.Linear(data.FEATURES, 16), nn.Tanh(), nn.Linear(16, 1)).double()
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
loader = data.Loader(0)  # the same on all ranks
session = Session(model=model, optimizer=optimizer, loader=loader)


def loss_of(module: nn.Module, samples: torch.Tensor) -> torch.Tensor:
    return (module(samples) - samples[:, :1]).square().mean()


def step(batch: torch.Tensor) -> None:
    record.before_step(session)
    count = 0
    for micro_batch, weight in session.portion(batch.chunk(12)):
        time.sleep(0.1 if session.rank == 1 and count else 0.0)
        loss = loss_of(model, micro_batch)
        (loss * weight).backward()
        count += 1
    twin = copy.deepcopy(layers)
    exact = torch.autograd.grad(loss_of(twin, batch), list(twin.parameters()))
    error = max(float((p.grad - g).abs().max()) for p, g in zip(layers.parameters(), exact, strict=True))
    optimizer.step()
    optimizer.zero_grad()
    if session.is_owner:
        with (record.FOLDER / f"shares-{session.rank}.txt").open("a+") as file:
            print(session.step, count, error, file=file)
    record.wrote(session, loss)
    session.end_step(loss=loss)


while not record.over(session):
    for samples in session.batches(loader):
        with session.attempt():
            step(samples[:12].double())
record.done(session)
dist.destroy_process_group()
