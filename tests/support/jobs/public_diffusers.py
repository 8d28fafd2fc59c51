"""A diffusion model under Accelerate, with an EMA that nobody registers. usage: public_diffusers.py FOLDER"""

import sys

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from diffusers import DDPMScheduler, UNet2DModel
from diffusers.optimization import get_scheduler
from diffusers.training_utils import EMAModel

from gridagent.train import AccelerateSession


def main():
    accelerator = Accelerator(cpu=True)
    set_seed(0)
    blocks = {"down_block_types": ["DownBlock2D"], "up_block_types": ["UpBlock2D"], "layers_per_block": 1}
    model = UNet2DModel(8, block_out_channels=[8], norm_num_groups=4, **blocks)
    ema, noises = EMAModel(model.parameters(), use_ema_warmup=True), DDPMScheduler()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    loader = torch.utils.data.DataLoader(
        torch.randn(28 * accelerator.num_processes, 3, 8, 8), 4, shuffle=True
    )
    schedule = get_scheduler("cosine", optimizer, num_warmup_steps=5, num_training_steps=200)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    session, global_step = AccelerateSession(accelerator), 0
    for epoch in range(10):
        for images in loader:
            with session.attempt(), accelerator.accumulate(model):
                noise, times = torch.randn_like(images), torch.randint(1000, (len(images),))
                loss = (model(noises.add_noise(images, noise, times), times).sample - noise).square().mean()
                accelerator.backward(loss)
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                ema.step(model.parameters())
                global_step += 1
                with open(f"{sys.argv[1]}/losses-{accelerator.process_index}.txt", "a+") as file:
                    print(epoch, global_step, loss.item(), ema.shadow_params[0].sum().item(), file=file)
    accelerator.end_training()


main()
