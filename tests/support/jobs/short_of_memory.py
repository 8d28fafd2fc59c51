"""A job in a cgroup of 1 GiB, whose files the test writes below `kernel`. usage: like the demo's scripts"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridagent.common.host import memory
from gridagent.train import Session
from gridctl.demo import record

memory._ROOT = Path("kernel").absolute()
dist.init_process_group("gloo")
model = nn.Linear(1024, 1024)
optimizer = torch.optim.AdamW(model.parameters())
session = Session(model=model, optimizer=optimizer)
while True:
    loss = model(torch.ones(1024)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    is_last = session.is_owner and record.step_done(session.step, loss.item())
    session.end_step(loss=loss)
    if is_last:
        session.close()
        sys.exit()
