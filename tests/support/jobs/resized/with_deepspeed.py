"""A loop on DeepSpeed's engine. Its arguments: zero1, zero2 or zero3; and options of ZeRO to switch on."""

import common
import deepspeed
import torch
from torch.utils.data import DataLoader, DistributedSampler

from gridagent.train import Session

config = common.deepspeed_config() | {"train_micro_batch_size_per_gpu": common.BATCH}
deepspeed.init_distributed("gloo", auto_mpi_discovery=False)
model = common.Model()
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, common.warm_up)
engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, lr_scheduler=scheduler, config=config)
sampler = DistributedSampler(data := common.samples())
loader = DataLoader(data, common.BATCH, sampler=sampler)
session = Session(engine, loader=loader)
for epoch in session.epochs(200):
    sampler.set_epoch(epoch)
    for batch in session.batches(loader):
        if common.is_done(session.step):
            break
        with session.attempt(end_step=True):
            loss = engine(**batch)["loss"]
            common.log(session.step, batch, loss, optimizer)
            engine.backward(loss)
            engine.step()
    if common.is_done(session.step):
        break
