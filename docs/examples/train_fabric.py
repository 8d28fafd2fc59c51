"""A loop on Lightning Fabric. The four marked lines are all that gridctl needs.

usage: gridagent exec -- python train_fabric.py FOLDER
"""

import os
import sys
from pathlib import Path

import torch
from lightning import Fabric
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gridagent.train import Session  # gridctl

devices = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
fabric = Fabric(strategy="ddp", devices=devices, num_nodes=int(os.environ["WORLD_SIZE"]) // devices)
fabric.launch()
fabric.seed_everything(0)
inputs = torch.randn(84, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 1))
model, optimizer = fabric.setup(model, torch.optim.AdamW(model.parameters(), lr=0.01))
loader = fabric.setup_dataloaders(DataLoader(dataset, 4, shuffle=True))
log = (Path(sys.argv[1]) / f"losses-{fabric.global_rank}.txt").open("w")

session = Session(model=model, optimizer=optimizer, loader=loader)  # gridctl
for epoch in range(10):
    for x, y in session.batches(loader):  # gridctl: was loader
        with session.attempt(end_step=True):  # gridctl
            loss = nn.functional.mse_loss(model(x), y)
            fabric.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            print(epoch, loss.item().hex(), file=log, flush=True)
