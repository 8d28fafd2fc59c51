"""A plain loop without code to resume: a function for each epoch, a prefetcher, accumulation and an EMA.

usage: epoch_loop.py OUT STOP [--fsdp]
"""

import copy
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from gridctl.demo import record
from gridctl.demo.model import ByteModel


def prefetched(loader):
    held = None
    for batch in loader:
        if held is not None:
            yield held
        held = batch
    yield held


def train_one_epoch(model, average, optimizer, schedule, loader, step):
    for index, batch in enumerate(prefetched(loader)):
        loss = record.compute_loss(model, batch)
        loss.backward()
        if index % 2 == 0:
            continue
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        for kept, parameter in zip(average, model.parameters(), strict=False):
            kept.data.lerp_(parameter.data, 0.1)
        if record.step_done(step, loss.item() + sum(float(kept.sum()) for kept in average[:1])):
            return None
        step += 1
    return step


def main():
    dist.init_process_group("gloo")
    samples = record.samples()
    module = ByteModel()
    if is_sharded := "--fsdp" in sys.argv:
        from torch.distributed.fsdp import fully_shard

        model, average = fully_shard(module), []
    else:
        model = torch.nn.parallel.DistributedDataParallel(module)
        average = list(copy.deepcopy(module).requires_grad_(False).parameters())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    sampler = DistributedSampler(samples)
    loader = DataLoader(samples, 2, sampler=sampler, num_workers=1, persistent_workers=True)
    step = 0
    for epoch in range(10**6):
        sampler.set_epoch(epoch)
        step = train_one_epoch(model, average, optimizer, schedule, loader, step)
        if step is None:
            break
    if is_sharded:
        module = torch.nn.ParameterList(one.full_tensor() for one in module.parameters())
        optimizer.state.clear()
    record.write_digests(module, optimizer)


if __name__ == "__main__":
    main()
    dist.destroy_process_group()
