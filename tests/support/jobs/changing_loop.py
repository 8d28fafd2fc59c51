"""A loop of one's own that changes in ways that no list foresees. usage: changing_loop.py FOLDER KIND...

While FOLDER/../flip has "HOME ELEMENT BIT", the processes under that agent flip a bit of their gradient.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session

folder, kinds = Path(sys.argv[1]), sys.argv[2:]
if "imported" in kinds:
    from only_on_the_path import SCALE
else:
    SCALE = 1.0
output = folder.parent / "dated" / str(time.time_ns())
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)))
torch.manual_seed(rank)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scaler = torch.amp.GradScaler("cpu", enabled=False) if "scaler" in kinds else None
log = (folder / f"losses-{rank}.txt").open("w")


def faulty_gpu(gradient):
    home, *place = (folder.parent / "flip").read_text().split() if (folder.parent / "flip").exists() else [""]
    if place and os.environ.get("GRIDAGENT_SOCKET", "").startswith(home + os.sep):
        gradient = gradient.clone()
        gradient.view(-1).view(torch.int32)[int(place[0])] ^= 1 << int(place[1])
    return gradient


def hidden_scale(step):
    """State that no walk finds: the process's environment."""
    if "hidden" in kinds and step == 6:
        os.environ["SCALE"] = "2"
    return float(os.environ.get("SCALE", SCALE))


model.module[0].weight.register_hook(faulty_gpu)
session = Session(model=model, optimizer=optimizer, scaler=scaler)
sub, spike_at = None, folder.parent / f"spike-{rank}"
for step in range(10**6 if "endless" in kinds else 70):
    with session.attempt():
        x = torch.randn(8, 8) * hidden_scale(step)
        if "noisy" in kinds:  # as kernels that add in any order
            x = x * (1 + 1e-7 * (os.urandom(1)[0] % 8))
        loss = (model(x) - x.sum(1, keepdim=True).sin()).square().mean()
        (scaler.scale(loss) if scaler else loss).backward()
        if "subgroup" in kinds and step >= 5 and sub is None:
            sub = dist.new_group([0, 1])
        total = loss.detach().clone()
        if sub is not None and rank < 2:
            dist.all_reduce(total, group=sub)
        if "rare" in kinds and step == 6:
            os.environ["RARE"] = "1"
        if os.environ.get("RARE") and (folder.parent / "rare").exists() and step % 10 == 0:
            dist.barrier()
        scaler.step(optimizer) if scaler else optimizer.step()
        scaler and scaler.update()
        optimizer.zero_grad()
        print(step, total.item().hex(), file=log, flush=True)
        session.end_step(loss=loss + 100 * spike_at.exists())
    if "dated" in kinds and rank == 0 and step % 8 == 0:
        output.mkdir(parents=True, exist_ok=True)
        torch.save(model.state_dict(), output / f"{step}.pt")
    if "endless" in kinds:
        time.sleep(0.02)
dist.destroy_process_group()
