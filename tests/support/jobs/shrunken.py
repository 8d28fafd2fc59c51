"""Two all-reduced micro-batches a step through `session.shares`, over short epochs. argv: FOLDER STEPS.

For each share of an applied step, its process appends "STEP MICRO RANK DRAW LOSS_HEX ERROR" to
FOLDER/shares.txt. DRAW is the next number of that rank's `random`. ERROR compares the step's gradient with
that of the batches that all ranks of an undisturbed job would have, computed without DDP.

With `break` or `continue`, an epoch has one more, short batch, which the script leaves out that way.
With `bypass`, the second batch of a step does not go through `session.shares`.
With `own-rank`, `loader_of` ignores its argument.
"""

import copy
import itertools
import random

import faults
import record
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import Session

STEPS_PER_EPOCH, MICROS, BATCH = 3, 2, 2
LEFT_OUT = int("break" in record.MORE or "continue" in record.MORE)

dist.init_process_group("grid")
WORLD = dist.get_world_size()
torch.manual_seed(7)
SAMPLES = torch.randn(WORLD * (STEPS_PER_EPOCH * MICROS * BATCH + LEFT_OUT), 4, dtype=torch.float64)
layers = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1)).double()
layers.register_buffer("broadcast_in_forward", torch.ones(1))
twin = copy.deepcopy(layers)
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.5)


def loader_of(rank: int) -> DataLoader:
    kind, rank = DataLoader, dist.get_rank() if "own-rank" in record.MORE else rank
    if "torchdata" in record.MORE:
        from torchdata.stateful_dataloader import StatefulDataLoader as kind
    return kind(
        [(rank, sample) for sample in SAMPLES], BATCH, sampler=DistributedSampler(SAMPLES, WORLD, rank)
    )


def loss_of(module: nn.Module, samples: torch.Tensor) -> torch.Tensor:
    return (module(samples) - samples[:, :1]).square().mean()


def gradient_error(step: int) -> float:
    indices = []
    for rank in range(WORLD):
        sampler, first = DistributedSampler(SAMPLES, WORLD, rank), step % STEPS_PER_EPOCH * MICROS * BATCH
        sampler.set_epoch(step // STEPS_PER_EPOCH)
        indices += itertools.islice(sampler, first, first + MICROS * BATCH)
    twin.load_state_dict(layers.state_dict())
    exact = torch.autograd.grad(MICROS * loss_of(twin, SAMPLES[indices]), list(twin.parameters()))
    return max(float((p.grad - g).abs().max()) for p, g in zip(layers.parameters(), exact, strict=True))


def train() -> None:
    for epoch in session.epochs(record.STEPS):
        loader.sampler.set_epoch(epoch)
        batches = session.batches(loader)  # outlives a `break`, as it does in a progress bar
        for batch in batches:
            if len(batch[0]) < BATCH:
                continue
            with session.attempt():
                if session.micro == 0:
                    record.before_step(session)
                    lines = []
                bypass = "bypass" in record.MORE and session.micro
                for ranks, samples in [batch] if bypass else session.shares(batch, loader_of):
                    loss = loss_of(model, samples)
                    loss.backward()
                    lines.append(f"{session.micro} {int(ranks[0])} {random.random()} {loss.item().hex()}")
                if session.micro + 1 < MICROS:
                    continue
                error = gradient_error(session.step)
                optimizer.step()
                optimizer.zero_grad()
                if session.is_owner:
                    with (record.FOLDER / "shares.txt").open("a+") as file:
                        file.write("".join(f"{session.step} {line} {error}\n" for line in lines))
                record.wrote(session, loss)
                session.end_step(loss=loss)
            if record.over(session):
                return
            if "break" in record.MORE and session.step % STEPS_PER_EPOCH == 0:
                break


loader = loader_of(dist.get_rank())
session = Session(model=model, optimizer=optimizer, loader=loader)
record.seed(session.rank)
faults.install(session, model, optimizer)
train()
record.done(session)
dist.destroy_process_group()
