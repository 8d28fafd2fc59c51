"""A loop with a `Session`. Its arguments: ddp, fsdp or hsdp; and the batches of a step at its full size."""

import os
import sys

import common
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import Session

kind, at_full_size = sys.argv[1], int(sys.argv[2])
dist.init_process_group("gloo")
model = common.Model()
if kind == "ddp":
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    shape = (dist.get_world_size() // 2, 2) if kind == "hsdp" else (dist.get_world_size(),)
    fully_shard(
        model, mesh=init_device_mesh("cpu", shape, mesh_dim_names=("copies", "shards")[-len(shape) :])
    )
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, common.warm_up)
sampler = DistributedSampler(data := common.samples())
loader = DataLoader(data, common.BATCH, sampler=sampler)
session = Session(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)
batches = session.accumulation(at_full_size) if at_full_size else 1
for epoch in session.epochs(200):
    sampler.set_epoch(epoch)
    for batch in session.batches(loader):
        if common.is_done(session.step):
            break
        with session.attempt():
            loss = model(**batch)["loss"]
            common.log(session.step, batch, loss, optimizer)
            (loss / batches).backward()
            if session.micro == batches - 1:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                session.end_step(loss=loss)
    if common.is_done(session.step):
        break
if "GRIDAGENT_SOCKET" not in os.environ:
    # On busy cores, a thread of gloo may free its last tensor while Python ends, and torch then aborts.
    os._exit(0)
