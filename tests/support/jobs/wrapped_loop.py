"""A loop of one's own. usage: wrapped_loop.py FOLDER ddp|fsdp2|fsdp1|fsdp1-orig [compile]"""

import functools
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session  # gridctl

folder, kind, *options = sys.argv[1:]
dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(84, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
model = nn.Sequential(nn.Linear(16, 32), nn.GELU(), nn.Dropout(0.1), nn.Linear(32, 32), nn.Linear(32, 1))
if kind == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
elif kind == "fsdp2":
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for part in (model[0], model[3], model):
        fsdp.fully_shard(part, mesh=mesh)
else:
    policy = functools.partial(fsdp.wrap.size_based_auto_wrap_policy, min_num_params=500)
    model = fsdp.FullyShardedDataParallel(
        model, auto_wrap_policy=policy, device_id=torch.device("cpu"), use_orig_params=kind == "fsdp1-orig"
    )
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model = torch.compile(model) if options else model
loader = DataLoader(dataset, 4, sampler=DistributedSampler(dataset))
log = (Path(folder) / f"losses-{dist.get_rank()}.txt").open("w")

session = Session(model=model, optimizer=optimizer, loader=loader)  # gridctl
for epoch in session.epochs(10):  # gridctl
    loader.sampler.set_epoch(epoch)
    for x, y in session.batches(loader):  # gridctl
        with session.attempt(end_step=True):  # gridctl
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            print(epoch, loss.item().hex(), file=log, flush=True)
    with torch.no_grad():
        print(epoch, "test", model(inputs[:4]).sum().item().hex(), file=log, flush=True)
