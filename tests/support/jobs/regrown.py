"""A stock DataLoader over short epochs, through `session.shares`. argv: FOLDER STEPS.

Every gradient is compared with that of the step's global batch, computed without DDP and without a loader.
For each applied step, a process appends a line of JSON to FOLDER/used-R.txt. A spare gets the fault in
FOLDER/damage, and reads in another order while FOLDER/other-data exists.
"""

import copy
import json
import os
import random

import record
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import Session

dist.init_process_group("grid")
WORLD, BATCH, EPOCH_STEPS = dist.get_world_size(), 2, 7
IDS = list(range(WORLD * BATCH * EPOCH_STEPS))
torch.manual_seed(7)
SAMPLES = torch.randn(len(IDS), 8, dtype=torch.float64)


def loader_of(rank: int) -> DataLoader:
    return DataLoader(IDS, BATCH, sampler=DistributedSampler(IDS, WORLD, rank))


def loss_of(module: nn.Module, ids: torch.Tensor) -> torch.Tensor:
    return (module(SAMPLES[ids]) - SAMPLES[ids, :1]).square().mean()


def gradient_error() -> float:
    epoch, at = divmod(session.step, EPOCH_STEPS)
    order = torch.randperm(len(IDS), generator=torch.Generator().manual_seed(epoch))
    twin = copy.deepcopy(layers)
    exact = torch.autograd.grad(loss_of(twin, order.view(EPOCH_STEPS, -1)[at]), list(twin.parameters()))
    return max(float((p.grad - g).abs().max()) for p, g in zip(layers.parameters(), exact, strict=True))


def train(batch: torch.Tensor) -> None:
    record.before_step(session)
    ids, draws = [], []
    for share in session.shares(batch, loader_of):
        loss = loss_of(model, share)
        loss.backward()
        ids += share.tolist()
        draws.append(random.random())
    used = {"step": session.step, "ids": ids, "draws": draws, "error": gradient_error()}
    used["generation"] = session.generation
    optimizer.step()
    optimizer.zero_grad()
    if session.is_owner:
        with (record.FOLDER / f"used-{session.rank}.txt").open("a+") as file:
            print(json.dumps(used), file=file)
    record.wrote(session, loss)
    session.end_step(loss=loss)


layers = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)).double()
layers.register_buffer("ballast", torch.zeros(1 << 18))  # so that a transfer has a middle
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.Adam(model.parameters(), lr=1e-3)
loader = loader_of(dist.get_rank())
seed = torch.tensor(0)
dist.scatter(seed, None if dist.get_rank() else list(100 + torch.arange(WORLD)))
session = Session(model=model, optimizer=optimizer, loader=loader)
record.seed(int(seed))
if not session.is_owner and (record.FOLDER / "damage").exists():
    os.environ["GRIDAGENT_DAMAGE"] = (record.FOLDER / "damage").read_text()
if not session.is_owner and (record.FOLDER / "other-data").exists():
    loader.sampler.seed = 1
for epoch in session.epochs(record.STEPS):
    loader.sampler.set_epoch(epoch)
    for batch in session.batches(loader):
        with session.attempt():
            train(batch)
