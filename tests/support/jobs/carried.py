"""A loop that keeps state in variables that nobody registered. argv: FOLDER STEPS KIND [at=STEP].

Kinds: `loader` reads a loader that is not registered; `counter` reduces by a step counter of its own;
`logged` only prints that counter; `armed` changes a variable of its training once a cutover is armed.
With `at`, rank 1 waits in that step for a request of its agent, so that a plan is made at that boundary.
"""

import time
from collections.abc import Callable

import data
import faults
import record
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import CONTEXT, Session

KIND = record.MORE[0]
AT = [int(word[3:]) for word in record.MORE if word.startswith("at=")]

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
    if session.step in AT and session.rank == 1 and session.is_owner and CONTEXT.link is not None:
        (record.FOLDER / "at").touch()
        while not session.attention:
            time.sleep(0.01)
    session.end_step(loss=loss)


def unregistered_loader() -> None:
    while True:
        for batch in loader:
            train(batch)
            if record.over(session):
                return


def counted(every_step: Callable[[torch.Tensor, int], torch.Tensor]) -> None:
    step = 0
    for epoch in range(100_000):
        for batch in session.batches(loader):
            with faults.attempt(session):
                step += 1
                print(f"epoch {epoch} step {step}")
                train(every_step(batch, step))
            if record.over(session):
                return


def reduce_sometimes(batch: torch.Tensor, step: int) -> torch.Tensor:
    if step % 7 == 0:
        dist.all_reduce(torch.ones(1))
    return batch


def armed() -> None:
    offset = 0
    while not record.over(session):
        offset = 1 if session.runtime.stop_at >= 0 else offset
        train(torch.ones(data.FEATURES) + 0 * offset)


if KIND == "loader":
    unregistered_loader()
elif KIND == "armed":
    armed()
else:
    counted(reduce_sometimes if KIND == "counter" else lambda batch, _step: batch)
record.done(session)
dist.destroy_process_group()
