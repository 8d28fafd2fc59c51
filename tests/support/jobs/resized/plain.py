"""A DDP script for torchrun's elastic mode: it has its own checkpoint, and keeps its own global batch."""

import os
import sys
from pathlib import Path

import common
import torch
import torch.distributed as dist

BATCHES, SAVE_STEPS = 12, 5
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(common.Model())
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
data, step = common.samples(), 0
if "file-per-rank" in sys.argv:  # as a script that keeps each rank's random state
    own_file = Path(f"out/rank-{dist.get_rank()}.pt")
    own_file.read_bytes() if Path("out/checkpoint.pt").exists() else own_file.touch()
if Path("out/checkpoint.pt").exists():
    weights, moments, step = torch.load("out/checkpoint.pt")
    model.load_state_dict(weights)
    optimizer.load_state_dict(moments)
while not common.is_done(step):
    own = range(dist.get_rank(), BATCHES, dist.get_world_size())
    for number in own:
        first = (step * BATCHES + number) * common.BATCH % common.SAMPLES
        batch = torch.utils.data.default_collate(data[first : first + common.BATCH])
        loss = model(**batch)["loss"]
        common.log(step, batch, loss, optimizer)
        (loss / len(own)).backward()
    optimizer.step()
    optimizer.zero_grad()
    step += 1
    if step % SAVE_STEPS == 0 and dist.get_rank() == 0:
        torch.save((model.state_dict(), optimizer.state_dict(), step), "out/checkpoint.new")
        os.replace("out/checkpoint.new", "out/checkpoint.pt")
