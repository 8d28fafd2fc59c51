"""The job of quorum_steps.py with quorum steps.

usage: uneven_quorum.py FOLDER STEPS FOLDER_OF_TERMS
"""

import sys
from pathlib import Path

import torch.distributed as dist
from torch import nn
from uneven import Training

from gridagent.train import Session

dist.init_process_group("grid")
training = Training(Path(sys.argv[3]), dist.get_rank())
model = nn.parallel.DistributedDataParallel(training.model)
session = Session(model=model, optimizer=training.optimizer)
while (entered := session.samples // training.samples) < training.batches:
    with session.attempt():
        session.weigh(training.samples)
        loss = training.backward(model, session.step)
        training.set_rate(entered)
        training.optimizer.step()
        training.optimizer.zero_grad()
        session.end_step(loss=loss)
    training.log(session.step - 1, session.samples // training.samples)
session.close()
training.validate()
