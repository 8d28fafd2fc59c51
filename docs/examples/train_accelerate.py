"""A loop on Accelerate with gradient accumulation. The four marked lines are all that gridctl needs.

usage: gridagent exec -- python train_accelerate.py FOLDER
"""

import sys
from pathlib import Path

import torch
from accelerate import Accelerator
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from gridagent.train import AccelerateSession  # gridctl

folder = Path(sys.argv[1])
accelerator = Accelerator(cpu=not torch.cuda.is_available(), gradient_accumulation_steps=2)
torch.manual_seed(0)
inputs = torch.randn(156, 16)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())
model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 1))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.995)
model, optimizer, scheduler, loader, test_loader = accelerator.prepare(
    model, optimizer, scheduler, DataLoader(dataset, 4, shuffle=True), DataLoader(dataset, 26)
)
log = (folder / f"losses-{accelerator.process_index}.txt").open("w")

session = AccelerateSession(accelerator)  # gridctl
for epoch in session.epochs(10):  # gridctl: was range(10)
    model.train()
    for x, y in loader:
        with session.attempt(), accelerator.accumulate(model):  # gridctl: session.attempt() is new
            loss = nn.functional.mse_loss(model(x), y)
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if accelerator.sync_gradients:
                print(epoch, loss.item().hex(), file=log, flush=True)
    model.eval()
    with torch.no_grad():
        errors = torch.cat([accelerator.gather_for_metrics(model(x) - y) for x, y in test_loader])
    print(epoch, "test", errors.square().mean().item().hex(), file=log, flush=True)
accelerator.end_training()
