"""A small head on a large frozen base, with a mask. Files say when it stops, diverges or fails."""

import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

from gridagent.train import Session

#: Of the base. It is too large to be copied at a boundary.
WIDTH, LAYERS = 1024, 36


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.base = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)).requires_grad_(False)
        self.head = nn.Linear(WIDTH, 4)
        self.mask = nn.Parameter(torch.tensor([0.0, 0.0, 0.0, -torch.inf]))
        self.aside = nn.Parameter(torch.ones(3))

    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        scores = self.head(self.base[0](batch)) + self.mask
        return scores.softmax(-1)[:, 0].mean() + self.aside[0] * 0


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = Model()
    replica = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0.01)
    session = Session(model=replica, optimizer=optimizer)
    for step in session.steps(10**6):
        if Path("stop").exists() and step >= int(Path("stop").read_text()):
            break
        with session.attempt():
            optimizer.zero_grad()
            loss = replica(torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(2 * step + rank)))
            loss.backward()
            optimizer.step()
            if session.is_owner and Path("diverges").exists():
                model.aside.data[2] = torch.nan  # the loss stays finite
            time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
            session.end_step(loss=loss)
        if session.is_owner:
            with open(f"out/rank-{rank}.jsonl", "a+") as log:
                print(json.dumps([step, loss.item().hex(), time.time(), os.getpid()]), file=log)
    if rank == 0:  # last lines that must run once, and on one rank
        model.head.weight.data.mul_(0.5)
        save_file(model.state_dict(), "out/final.safetensors")
    if Path("fails").exists():
        session.close()
        dist.barrier()
        if rank == 1:
            Path("fails").unlink()
            os.kill(os.getpid(), 9)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
