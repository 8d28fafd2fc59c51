"""A user's script for rehearsals. It seeds only torch. usage: rehearsed.py ddp|fsdp|hidden

hidden: a buffer that no loss depends on gets, in the last steps, a count from the process's environment.
"""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session

dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(168, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
sampler = DistributedSampler(dataset)
loader = DataLoader(dataset, batch_size=6, sampler=sampler, num_workers=int(sys.argv[1] == "ddp"))
layers = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 4))
layers.register_buffer("seen", torch.zeros(1))
if sys.argv[1] == "fsdp":
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(layers)
else:
    model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

session = Session(model=model, optimizer=optimizer, loader=loader)
for epoch in session.epochs(10):
    sampler.set_epoch(epoch)
    for x, y in session.batches(loader):
        with session.attempt():
            optimizer.zero_grad()
            loss = (model(x) - y).square().mean()
            loss.backward()
            os.environ["SEEN"] = str(int(os.environ.get("SEEN", "0")) + 1)
            if sys.argv[1] == "hidden" and session.step > 47:
                layers.seen.fill_(int(os.environ["SEEN"]))
            optimizer.step()
            session.end_step(loss=loss)
