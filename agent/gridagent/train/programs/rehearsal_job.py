"""The built-in job of `gridctl rehearse`: DDP with AdamW, a schedule, buffers, dropout and random data.

It needs only torch and writes no file. The rehearsal stops it.
"""

import os
import random
import sys

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session

#: 50 MB of state on a GPU, enough to measure a link with; 3 MB on a CPU.
_GPU_WIDTH, _CPU_WIDTH, _LAYERS, _BATCH = 1024, 256, 4, 16


def _own_device() -> torch.device:
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return torch.device("cpu")
    index = int(os.environ["LOCAL_RANK"]) % torch.accelerator.device_count()
    torch.get_device_module().set_device(index)
    return torch.device(accelerator.type, index)


def _seed(seed: int) -> None:
    torch.manual_seed(seed)
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed)


def main() -> None:
    """Train without end."""
    device = _own_device()
    dist.init_process_group(dist.get_default_backend_for_device(device))
    _seed(dist.get_rank())
    width = _CPU_WIDTH if device.type == "cpu" else _GPU_WIDTH
    layers = nn.Sequential(nn.BatchNorm1d(width))
    for _ in range(_LAYERS):
        layers.extend([nn.Linear(width, width), nn.GELU(), nn.Dropout(0.1)])
    model = nn.parallel.DistributedDataParallel(layers.to(device))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    session = Session(model=model, optimizer=optimizer, scheduler=scheduler)
    for _ in session.steps(sys.maxsize):
        with session.attempt():
            inputs = torch.randn(_BATCH, width).to(device)
            loss = nn.functional.mse_loss(model(inputs), inputs.sin())
            loss.backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            session.end_step(loss=loss)


if __name__ == "__main__":
    main()
