"""Plain loops as people write them. usage: plain_loops.py FOLDER KIND (see scripts.py)"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from gridagent.train import AccelerateSession, Session

folder, kind = Path(sys.argv[1]), sys.argv[2]
dist.init_process_group("gloo")
torch.manual_seed(0)
dataset = TensorDataset(torch.randn(84, 8), torch.randn(84, 1))
layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 1))
optimizer = torch.optim.AdamW(layers.parameters(), lr=0.01)
log = (folder / f"losses-{dist.get_rank()}.txt").open("w")
torch.manual_seed(1 + dist.get_rank())


def learn(model, x, y):
    optimizer.zero_grad(set_to_none=False)
    loss = nn.functional.mse_loss(model(x), y)
    loss.backward()
    optimizer.step()
    return loss


def evaluate(model):
    model.eval()
    with torch.no_grad():
        error = sum(nn.functional.mse_loss(model(x), y) for x, y in DataLoader(dataset, 42))
    model.train()
    dist.all_reduce(error)
    return error


def stateful():
    """The epoch is in a registered dict, and the loader's own state lacks the sampler's."""
    model, sampler = nn.parallel.DistributedDataParallel(layers), DistributedSampler(dataset)
    loader, state = StatefulDataLoader(dataset, 4, sampler=sampler), {"epoch": 0, "sum": 0.0}
    session = Session(model=model, optimizer=optimizer, loader=loader, state=state)
    while state["epoch"] < 10:
        sampler.set_epoch(state["epoch"])
        for x, y in session.batches(loader):
            with session.attempt():
                loss = learn(model, x, y)
                state["sum"] += loss.item()
                print(session.step, loss.item().hex(), state["sum"], file=log, flush=True)
                session.end_step(loss=loss)
        state["epoch"] += 1


def ema():
    """The average's BatchNorm buffers are the rank's own, and change after the optimizer's step."""
    model, loader = nn.parallel.DistributedDataParallel(layers), DataLoader(dataset, 12, shuffle=True)
    average = AveragedModel(layers, multi_avg_fn=get_ema_multi_avg_fn(0.9), use_buffers=len(sys.argv) > 3)
    session = Session(model=model, optimizer=optimizer, loader=loader, average=average)
    for epoch in session.epochs(10):
        for x, y in session.batches(loader):
            with session.attempt(end_step=True):
                loss = learn(model, x, y)
                average.update_parameters(layers)
                print(epoch, loss.item().hex(), file=log, flush=True)
        print(epoch, "average", evaluate(average).item().hex(), file=log, flush=True)


def steps():
    """No loader, micro-batches within one attempt, and an evaluation that steers the learning rate."""
    model = nn.parallel.DistributedDataParallel(layers)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.05)
    session = Session(model=model, optimizer=optimizer, plateau=plateau)
    for step in session.steps(70):
        x = torch.randn(2, 4, 8)
        with session.attempt():
            optimizer.zero_grad()
            loss = sum(model(micro).square().mean() for micro in x[:1])
            loss.backward()
            model(x[1]).square().mean().backward()
            optimizer.step()
            print(step, loss.item().hex(), optimizer.param_groups[0]["lr"], file=log, flush=True)
            session.end_step(loss=loss)
        if step % 7 == 6:
            plateau.step(evaluate(model))


class Forgetful:
    """Its state_dict lacks the number of passes, which decides the order."""

    def __init__(self):
        self.passes = self.position = 0

    def __iter__(self):
        while self.position < 7:
            self.position += 1
            yield dataset[torch.arange(4) + self.position + self.passes]
        self.passes, self.position = self.passes + 1, 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def forgetful():
    model, loader = nn.parallel.DistributedDataParallel(layers), Forgetful()
    session = Session(model=model, optimizer=optimizer, loader=loader)
    for _ in session.epochs(10):
        for x, y in session.batches(loader):
            with session.attempt(end_step=True):
                learn(model, x, y)


def accelerate():
    """With Accelerate's stateful loader, and without an attempt."""
    from accelerate import Accelerator, DataLoaderConfiguration

    accelerator = Accelerator(
        cpu=True, dataloader_config=DataLoaderConfiguration(use_stateful_dataloader=True)
    )
    model, stepper, loader = accelerator.prepare(layers, optimizer, DataLoader(dataset, 4, shuffle=True))
    session = AccelerateSession(accelerator)
    for epoch in session.epochs(10):
        for x, y in loader:
            loss = nn.functional.mse_loss(model(x), y)
            accelerator.backward(loss)
            stepper.step()
            stepper.zero_grad()
            print(epoch, loss.item().hex(), accelerator.reduce(loss).item(), file=log, flush=True)


globals()[kind]()
