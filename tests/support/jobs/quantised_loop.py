"""A job whose optimizer keeps its state in a tensor subclass. usage: quantised_loop.py OUT STOP CLASS"""

import json
import sys
from pathlib import Path

import quantised
import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session
from gridctl.demo import record

dist.init_process_group("gloo")
torch.manual_seed(7)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 8)))
optimizer = quantised.Momentum(model.parameters(), getattr(quantised, sys.argv[3]))
average = quantised.Quantised.of(torch.zeros(8))  # registered nowhere
data = torch.randn(1600, 8)
loader = torch.utils.data.DataLoader(data, 32, sampler=torch.utils.data.DistributedSampler(data))
session = Session(model=model, optimizer=optimizer, loader=loader)
for _ in session.epochs(10**6):
    for rows in session.batches(loader):
        with session.attempt():
            loss = nn.functional.mse_loss(model(rows), rows.sin() + average.load())
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            average.store(average.load().lerp(model.module[2].bias.detach(), 0.1))
            is_last = session.is_owner and record.step_done(session.step, loss.item())
            session.end_step(loss=loss)
        if is_last:
            session.close()
            final = [state["momentum"].load().tolist() for state in optimizer.state.values()]
            Path(sys.argv[1], f"digests-{session.rank}.json").write_text(json.dumps(final))
            sys.exit()
