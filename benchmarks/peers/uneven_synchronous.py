"""The job of quorum_steps.py with fully synchronous steps, which gridctl recovers after a kill.

usage: uneven_synchronous.py FOLDER STEPS FOLDER_OF_TERMS
"""

import sys
from pathlib import Path

import torch.distributed as dist
from torch import nn
from uneven import Training

from gridagent.train import Session

dist.init_process_group("grid")
training, world = Training(Path(sys.argv[3]), dist.get_rank()), dist.get_world_size()
model = nn.parallel.DistributedDataParallel(training.model)
session = Session(model=model, optimizer=training.optimizer)
while session.step * world < training.batches:
    with session.attempt():
        loss = training.backward(model, session.step)
        training.set_rate(session.step * world)
        training.optimizer.step()
        training.optimizer.zero_grad()
        if session.is_owner:
            training.log(session.step, (session.step + 1) * world)
        session.end_step(loss=loss)
training.validate()
session.close()
dist.destroy_process_group()
