"""A loop made of timm's parts, with a scheduler that nobody registers. usage: public_timm.py FOLDER"""

import sys

import timm
import torch
import torch.distributed as dist
from timm.data import Mixup
from timm.loss import SoftTargetCrossEntropy
from timm.optim import create_optimizer_v2
from timm.scheduler import CosineLRScheduler
from timm.utils import AverageMeter, ModelEmaV3, distribute_bn, random_seed, reduce_tensor
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from gridagent.train import Session

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
random_seed(0)
dataset = TensorDataset(torch.randn(28 * world, 3, 32, 32), torch.randint(5, (28 * world,)))
loader = DataLoader(dataset, 4, sampler=DistributedSampler(dataset))
model = timm.create_model("test_resnet", num_classes=5, drop_path_rate=0.1)
random_seed(0, rank)
ema, mixup = ModelEmaV3(model, 0.9, use_warmup=True), Mixup(0.8, 1.0, num_classes=5)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = create_optimizer_v2(model, "lamb", lr=0.01, weight_decay=0.01)
scheduler = CosineLRScheduler(optimizer, 70, warmup_t=5, t_in_epochs=False, noise_range_t=10)
session = Session(model=model, optimizer=optimizer, loader=loader)
log = open(f"{sys.argv[1]}/losses-{rank}.txt", "w")  # noqa: SIM115


def train_one_epoch(epoch):
    losses, updates = AverageMeter(), epoch * len(loader)
    for x, y in session.batches(loader):
        with session.attempt(end_step=True):
            x, target = mixup(x.clone(), y)
            loss = SoftTargetCrossEntropy()(model(x), target)
            optimizer.zero_grad()
            loss.backward()
            losses.update(reduce_tensor(loss.detach(), world).item(), len(x))
            optimizer.step()
            updates += 1
            ema.update(model.module, step=updates)
            scheduler.step_update(updates)
            print(updates, losses.avg, file=log, flush=True)


for epoch in range(10):
    loader.sampler.set_epoch(epoch)
    train_one_epoch(epoch)
    distribute_bn(ema, world, reduce=True)
    print("ema", ema(dataset[:2][0]).sum().item(), file=log, flush=True)
dist.destroy_process_group()
