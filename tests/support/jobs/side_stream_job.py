"""A DDP job on GPUs that clips a weight through `.data`, and keeps an average on a stream of its own.

argv: the folder for its results, and the file that names its last step.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session
from gridctl.demo.model import stop_step

#: Each rank's stripe of the moments is large enough to be copied beside a step.
WIDTH = 384


def main(out, stop):
    device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device.index)
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.manual_seed(0)
    inner = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH)).to(device)
    model = nn.parallel.DistributedDataParallel(inner)
    average = nn.Module()
    average.register_buffer("bias", torch.zeros(WIDTH, device=device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    session = Session(model=model, optimizer=optimizer, average=average)
    for seed in (torch.manual_seed, random.seed, numpy.random.seed):
        seed(1 + rank)
    side = torch.Stream()
    log = (out / f"rank-{rank}.jsonl").open("a")
    while not (session.is_owner and session.step >= stop_step(stop)):
        with session.attempt():
            torch.accelerator.current_stream().wait_stream(side)
            inner[0].weight.data.clamp_(-0.05, 0.05)
            batch = torch.randn(4, WIDTH, device=device)
            loss = (model(batch) - batch).square().mean()
            loss.backward()
            time.sleep(float(os.environ["GRIDCTL_DEMO_STEP_S"]))
            optimizer.step()
            optimizer.zero_grad()
            if session.is_owner:
                log.write(json.dumps([session.step, loss.item().hex(), time.time(), os.getpid()]) + "\n")
                log.flush()
            side.wait_stream(torch.accelerator.current_stream())
            with side:
                average.bias.data.lerp_(inner[0].bias.data, 0.1)
            session.end_step(loss=loss)
    (out / f"digests-{rank}.json").write_text(json.dumps(session.close()))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
    dist.destroy_process_group()
