"""The job of sudden_death.py, paced and recorded as the tests' jobs are (tests/support/jobs/record.py).

usage: drilled.py FOLDER STEPS demo|MEGABYTES: the demo's model, or layers with so much state under AdamW.
Each rank also appends each step's number, and the time at which it was done, to FOLDER/times-RANK.txt.
"""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

sys.path.insert(0, str(Path(__file__).parents[2] / "tests" / "support" / "jobs"))

import record

from gridagent.train import Session
from gridctl.demo.model import VOCABULARY, ByteModel, Text

LAYERS = 16
#: A parameter and two moments, in float32.
BYTES_A_PARAMETER = 12


def sized(megabytes: float) -> nn.Module:
    width = int((megabytes * 1e6 / BYTES_A_PARAMETER / LAYERS) ** 0.5)
    layers = [nn.Linear(width, width) for _ in range(LAYERS)]
    return nn.Sequential(nn.Embedding(VOCABULARY, width), *layers, nn.Linear(width, VOCABULARY))


def main() -> None:
    dist.init_process_group("grid")
    rank, demo = dist.get_rank(), record.MORE[0] == "demo"
    torch.manual_seed(7)
    model = nn.parallel.DistributedDataParallel(ByteModel() if demo else sized(float(record.MORE[0])))
    optimizer, text = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=not demo), Text(7000 + rank)
    session = Session(model=model, optimizer=optimizer, loader=text)
    record.seed(rank)
    for whole in session.batches(text):
        with session.attempt():
            record.before_step(session)
            batch = whole if demo else whole[:, :3]
            loss = nn.functional.cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())
            loss.backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            record.wrote(session, loss)
            if session.is_owner:
                with (record.FOLDER / f"times-{rank}.txt").open("a") as file:
                    print(session.step, time.time(), file=file)
            session.end_step(loss=loss)
        if record.over(session):
            break
    record.done(session)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
