"""An ordinary script over epochs, whose ranks wait in each step from the number in FOLDER/gate-RANK on.

usage: gated.py FOLDER [hsdp] [scaler] [unused] [compiled] [drifts] [gpu]
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session

folder, options = Path(sys.argv[1]), sys.argv[2:]
device = torch.device("cpu")
if "gpu" in options:
    torch.accelerator.set_device_index(index := int(os.environ["RANK"]))
    device = torch.device(torch.accelerator.current_accelerator().type, index)
dist.init_process_group("nccl" if "gpu" in options else "gloo")
rank = dist.get_rank()
seed = torch.tensor(7 if rank == 0 else 0, device=device)
dist.broadcast(seed, 0)
torch.manual_seed(int(seed))
data = TensorDataset(torch.randn(30 * dist.get_world_size(), 8))  # 4 steps an epoch, the last one short
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=4, sampler=sampler)
model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 8)).to(device)
if "unused" in options:
    model.idle = nn.Parameter(torch.ones(3))
if "hsdp" in options:
    from torch.distributed.fsdp import fully_shard

    mesh = dist.init_device_mesh(
        "cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "shard")
    )
    for part in (model[0], model):
        fully_shard(part, mesh=mesh)
else:
    model = nn.parallel.DistributedDataParallel(
        model, find_unused_parameters="unused" in options, gradient_as_bucket_view="unused" in options
    )
forward = torch.compile(model, backend="aot_eager") if "compiled" in options else model
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=1, enabled="scaler" in options)
torch.manual_seed(100 + rank)
session = Session(model=model, optimizer=optimizer, schedule=schedule, scaler=scaler, loader=loader)


def synchronised(wanted):
    if "hsdp" in options:
        model.set_requires_gradient_sync(wanted)
    return contextlib.nullcontext() if wanted or "hsdp" in options else model.no_sync()


for epoch in session.epochs(
    int(os.environ.get("EPOCHS", "6")), start=int(os.environ.get("FIRST_EPOCH", "0"))
):
    sampler.set_epoch(epoch)
    for (x,) in session.batches(loader):
        (folder / f"at-{rank}-{session.step}").touch()
        while session.step >= int((folder / f"gate-{rank}").read_text() or 0):
            time.sleep(0.005)
        with synchronised(session.micro == 1):
            loss = (forward(x.to(device)) - x.to(device)).square().mean()
            scaler.scale(loss / 2).backward()
        if session.micro == 1:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            if "drifts" in options and rank == 1:
                optimizer.param_groups[0]["lr"] *= 1.01
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            if 0 in session.ranks:
                with (folder / "log").open("a+") as log:
                    print(session.step, file=log)
            session.end_step(loss=loss)
    schedule.step()
    with torch.no_grad():
        model.eval()(data[:4][0].to(device))
        model.train()

(folder / f"closing-{rank}").touch()
digests = session.close()
(folder / f"end-{rank}").write_text(json.dumps({**digests, "step": session.step, "samples": session.samples}))
dist.barrier()
dist.destroy_process_group()
