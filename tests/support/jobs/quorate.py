"""A job with quorum steps that runs freely, and the same training in one process with plain torch.

usage: quorate.py FOLDER STEPS ddp|hsdp. No rank begins the step in FOLDER/limit. The last replica is slow.
"""

import contextlib
import json
import random
import sys
import time
from copy import deepcopy
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTHS = {"ddp": 1, "hsdp": 2}


def build():
    torch.manual_seed(7)
    return nn.Sequential(nn.Linear(6, 15), nn.Tanh(), nn.Dropout(0.2), nn.Linear(15, 3)).double()


def optimizers(model):
    """Not Adam, which would hide a wrong scale of the gradient."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.8)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def losses(model, rank, width, step):
    """One for each sample; their number differs between replicas and steps."""
    torch.manual_seed(100 * step + rank)
    x = torch.randn(1 + (3 * (rank // width) + step) % 7, 6, dtype=torch.float64)
    return (model(x) - x[:, :3].sin()).square().mean(1)


def update(model, optimizer, schedule):
    nn.utils.clip_grad_norm_(model.parameters(), 0.6)
    optimizer.step()
    optimizer.zero_grad()
    schedule.step()


def reference(decisions, width):
    """Return the parameters after steps that each take the mean over all samples that the record names."""
    model, earlier = build(), []
    optimizer, schedule = optimizers(model)
    for decision in decisions:
        earlier.append(deepcopy(model))
        sums, samples = [], 0
        for part in decision.parts:
            ranks = range(part.replica * width, (part.replica + 1) * width)
            each = torch.cat([losses(earlier[part.step], rank, width, part.step) for rank in ranks])
            sums.append(torch.autograd.grad(each.sum(), list(earlier[part.step].parameters())))
            samples += len(each)
        for parameter, *terms in zip(model.parameters(), *sums, strict=True):
            parameter.grad = sum(terms) / samples
        update(model, optimizer, schedule)
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def main(folder, steps, width):
    from gridagent.train import Session

    dist.init_process_group("grid")
    rank, replicas, model = dist.get_rank(), dist.get_world_size() // width, build()
    if width == 1:
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh("cpu", (replicas, width), mesh_dim_names=("replicate", "shard"))
        for part in (model[0], model):
            fully_shard(part, mesh=mesh)
    optimizer, schedule = optimizers(model)
    session = Session(model=model, optimizer=optimizer, schedule=schedule)
    for step in session.steps(steps):
        with (folder / f"began-{rank}.txt").open("a+") as file:
            print(step, file=file)
        with contextlib.suppress(FileNotFoundError):
            while step >= int((folder / "limit").read_text()):
                time.sleep(0.01)
            time.sleep(random.random() * (0.08 if rank // width == replicas - 1 else 0.02))
        each = losses(model, rank, width, step)
        session.weigh(len(each))
        each.mean().backward()
        update(model, optimizer, schedule)
        session.end_step()
    digests = session.close()
    whole = [p if width == 1 else p.full_tensor() for p in model.parameters()]
    end = {"digests": digests, "parameters": nn.utils.parameters_to_vector(whole).tolist()}
    (folder / f"end-{rank}.json").write_text(json.dumps(end))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), WIDTHS[sys.argv[3]])
