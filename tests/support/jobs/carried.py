"""A loop that keeps state in variables that nobody registered. argv: FOLDER STEPS KIND.

Kinds: `loader` reads a loader that is not registered; `counter` reduces by a step counter of its own;
`armed` changes a variable of its training once a cutover is armed.
"""

import data
import faults
import record
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session

KIND = record.MORE[0]

dist.init_process_group("grid")
record.seed(7)
model = nn.parallel.DistributedDataParallel(nn.Linear(data.FEATURES, 4))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
loader = data.Loader(dist.get_rank())
session = Session(model=model, optimizer=optimizer, loader=None if KIND in ("loader", "armed") else loader)
faults.install(session, model, optimizer)


def train(batch: torch.Tensor) -> None:
    record.before_step(session)
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    record.wrote(session, loss)
    session.end_step(loss=loss)


def unregistered_loader() -> None:
    while True:
        for batch in loader:
            train(batch)
            if record.over(session):
                return


def counted() -> None:
    step = 0
    for epoch in range(100_000):
        for batch in session.batches(loader):
            with faults.attempt(session):
                step += 1
                print(f"epoch {epoch} step {step}")
                train(reduce_sometimes(batch, step))
            if record.over(session):
                return


def reduce_sometimes(batch: torch.Tensor, step: int) -> torch.Tensor:
    if step % 7 == 0:
        dist.all_reduce(torch.ones(1))
    return batch


def armed() -> None:
    offset = 0
    while not record.over(session):
        offset = 1 if session.runtime.mailbox.stop_at >= 0 else offset
        train(torch.ones(data.FEATURES) + 0 * offset)


if KIND == "loader":
    unregistered_loader()
elif KIND == "armed":
    armed()
else:
    counted()
record.done(session)
dist.destroy_process_group()
