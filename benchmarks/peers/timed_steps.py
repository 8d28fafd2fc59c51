"""The job of shadow_steps.py: DDP with 5 M parameters, which notes how long each step takes."""

import sys
import time

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import CONTEXT, Session

dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(
    nn.Sequential(nn.Linear(1560, 1560), nn.GELU(), nn.Linear(1560, 1560))
)
optimizer = torch.optim.AdamW(model.parameters())
session = Session(model=model, optimizer=optimizer)
with open(f"{sys.argv[1]}/times-{dist.get_rank()}.txt", "a+") as log:
    for _ in session.steps(10**6):
        began_s, began_cpu_s = time.perf_counter(), time.process_time()
        kind = "recorded" if CONTEXT.registry.tape else "copying" if session.proofs.is_leading else "plain"
        with session.attempt(end_step=True):
            model(torch.randn(512, 1560)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        if session.is_owner:
            print(
                kind, time.perf_counter() - began_s, time.process_time() - began_cpu_s, file=log, flush=True
            )
