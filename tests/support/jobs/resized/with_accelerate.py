"""An Accelerate loop with a session."""

import os

import common
import torch
from accelerate import Accelerator, DeepSpeedPlugin

from gridagent.train import AccelerateSession

if common.uses_deepspeed():
    os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
    accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(common.deepspeed_config_for_accelerate()))
else:
    accelerator = Accelerator(cpu=True)
model = common.Model()
optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, common.warm_up)
loader = torch.utils.data.DataLoader(common.samples(), common.BATCH, shuffle=True)
model, optimizer, scheduler, loader = accelerator.prepare(model, optimizer, scheduler, loader)
session = AccelerateSession(accelerator)
for _ in session.epochs(200):
    for batch in loader:
        if common.is_done(session.step):
            break
        with session.attempt(), accelerator.accumulate(model):
            loss = model(**batch)["loss"]
            common.log(session.step, batch, loss, optimizer)
            accelerator.backward(loss)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
    if common.is_done(session.step):
        break
