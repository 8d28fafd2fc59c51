"""A plain DDP loop with a stock DataLoader. The five marked lines are all that gridctl needs.

usage: gridagent exec -- python train_plain.py FOLDER
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session  # gridctl

folder = Path(sys.argv[1])
dist.init_process_group("gloo")
torch.manual_seed(0)
inputs = torch.randn(168, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
sampler = DistributedSampler(dataset, shuffle=True)
loader = DataLoader(dataset, batch_size=8, sampler=sampler, num_workers=1)
layers = nn.Sequential(nn.Linear(16, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 1))
model = nn.parallel.DistributedDataParallel(layers)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
log = (folder / f"losses-{dist.get_rank()}.txt").open("w")

session = Session(model=model, optimizer=optimizer, scheduler=scheduler, loader=loader)  # gridctl
for epoch in session.epochs(10):  # gridctl: was range(10)
    sampler.set_epoch(epoch)
    for x, y in session.batches(loader):  # gridctl: was loader
        with session.attempt(end_step=True):  # gridctl
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(x), y)
            loss.backward()
            optimizer.step()
            print(epoch, loss.item().hex(), file=log, flush=True)
    scheduler.step()
dist.destroy_process_group()
