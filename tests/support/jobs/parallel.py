"""One small training for each parallelism. argv: FOLDER STEPS KIND [attempt] [fault=...].

The lines marked `# gridctl` are those that such a script needs for gridctl.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import data
import faults
import record
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
from record import DEVICE
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from gridagent.train import Session  # gridctl

WIDTH, MICRO_BATCHES = data.FEATURES, 4
#: A model, its forward and backward pass (batch -> loss), and which share of the data this rank reads.
Parallel = tuple[nn.Module, Callable[[Tensor], Tensor], int]


def block() -> nn.Sequential:
    return nn.Sequential(nn.Linear(WIDTH, 48), nn.GELU(), nn.Linear(48, WIDTH), nn.Dropout(0.1)).to(DEVICE)


def plain(model: nn.Module, share: int) -> Parallel:
    def step(batch: Tensor) -> Tensor:
        loss = (model(batch) - batch).square().mean()
        loss.backward()
        return loss

    return model, step, share


def mesh_of(fsdp: bool) -> Any:
    """Two data-parallel copies with FSDP2, else one; the axis "mp" is for the other parallelism."""
    copies = 2 if fsdp else 1
    return init_device_mesh(
        DEVICE.type, (copies, dist.get_world_size() // copies), mesh_dim_names=("dp", "mp")
    )


def sharded(model: nn.Sequential, mesh: Any) -> nn.Module:
    for layer in model:
        fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def ddp(_words: list[str]) -> Parallel:
    return plain(DistributedDataParallel(nn.Sequential(block(), block())), dist.get_rank())


zero = ddp


def noisy(_words: list[str]) -> Parallel:
    """On a GPU, the backward pass of its softmax is not deterministic."""
    return plain(DistributedDataParallel(nn.Sequential(block(), nn.Softmax(-1), block())), dist.get_rank())


def fsdp(_words: list[str]) -> Parallel:
    return plain(sharded(nn.Sequential(block(), block()), mesh_of(False)["mp"]), dist.get_rank())


def hsdp(_words: list[str]) -> Parallel:
    return plain(sharded(nn.Sequential(block(), block()), mesh_of(True)), dist.get_rank())


def tensor(words: list[str]) -> Parallel:
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    mesh, model = mesh_of("fsdp" in words), nn.Sequential(block(), block())
    for layer in model:
        parallelize_module(layer, mesh["mp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    return plain(sharded(model, mesh["dp"]) if "fsdp" in words else model, mesh["dp"].get_local_rank())


def pipeline(words: list[str]) -> Parallel:
    """Stages of different structure, whose shapes are inferred at run time unless `static` is given."""
    from torch.distributed import pipelining

    mesh = mesh_of("fsdp" in words)
    place, ranks = mesh["mp"].get_local_rank(), mesh["mp"].size()
    count = ranks * (2 if "interleaved" in words else 1)
    model, stages = nn.ModuleList(), []
    for index in range(place, count, ranks):
        # torch infers shapes on uninitialised tensors, which would go into a BatchNorm's statistics.
        norm = nn.BatchNorm1d if "static" in words else nn.LayerNorm
        layers = nn.Sequential(block(), *[norm(WIDTH)] * (index == 1))
        layers.register_buffer("table", torch.ones(index + 1))
        layers.to(DEVICE)
        model.append(sharded(layers, mesh["dp"]) if "fsdp" in words else layers)
        shapes = {
            "input_args": torch.empty(16 // MICRO_BATCHES, WIDTH, requires_grad=index > 0),
            "output_args": torch.empty(16 // MICRO_BATCHES, WIDTH, requires_grad=True),
        }
        options = {"group": mesh["mp"].get_group(), **(shapes if "static" in words else {})}
        stages.append(pipelining.PipelineStage(layers, index, count, DEVICE, **options))
    kind = pipelining.ScheduleInterleaved1F1B if "interleaved" in words else pipelining.Schedule1F1B
    schedule = kind(stages if "interleaved" in words else stages[0], MICRO_BATCHES, nn.MSELoss())

    def step(batch: Tensor) -> Tensor:
        losses: list[Tensor] = []
        schedule.step(*[batch] * (place == 0), target=batch if place == ranks - 1 else None, losses=losses)
        loss = torch.stack(losses).mean().detach() if losses else torch.zeros((), device=DEVICE)
        dist.all_reduce(loss, group=mesh["mp"].get_group())
        return loss

    return model, step, mesh["dp"].get_local_rank()


class Experts(nn.Module):
    """One expert a rank. Ranks tell each other how many tokens come, and then send them."""

    def __init__(self, group: Any) -> None:
        super().__init__()
        torch.manual_seed(group.rank())
        self.group, self.expert = group, block()

    def forward(self, tokens: Tensor) -> Tensor:
        chosen = tokens[:, : self.group.size()].argmax(1)
        order, leaving = chosen.argsort(stable=True), chosen.bincount(minlength=self.group.size())
        coming = torch.empty_like(leaving)
        dist.all_to_all_single(coming, leaving, group=self.group)
        splits = coming.tolist(), leaving.tolist()
        here = functional.all_to_all_single_autograd(tokens[order], *splits, self.group)
        back = functional.all_to_all_single_autograd(self.expert(here), *splits[::-1], self.group)
        return tokens + back[order.argsort()]


def expert(words: list[str]) -> Parallel:
    mesh = mesh_of("fsdp" in words)
    model = nn.Sequential(block(), Experts(mesh["mp"].get_group()))
    if "fsdp" in words:
        fully_shard(model[1], mesh=mesh["dp"])
        return plain(fully_shard(model, mesh=mesh._flatten()), dist.get_rank())
    own = [name for name, _ in model.named_parameters() if "expert" in name]
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, own)
    return plain(DistributedDataParallel(model), dist.get_rank())


def main() -> None:
    dist.init_process_group("nccl" if "gpu" in record.MORE else "gloo", timeout=timedelta(seconds=60))
    torch.manual_seed(7)
    kind, *words = record.MORE[0].split("-")
    model, step, share = globals()[kind](words)
    if kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-2)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
    loader = data.Loader(share)
    record.seed(100 + share)
    session = Session(model=model, optimizer=optimizer, schedule=schedule, loader=loader)  # gridctl
    last = [its for its in model.modules() if isinstance(its, nn.Sequential) and len(its) == 4][-1]  # a block
    faults.install(session, last, next(iter(session.state.optimizers.values())))
    while not record.over(session):
        for batch in session.batches(loader):  # gridctl
            with faults.attempt(session):  # gridctl, for recovery
                record.before_step(session)
                loss = step(batch.to(DEVICE))
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                record.wrote(session, loss)
                session.end_step(loss=loss)  # gridctl
            if record.over(session):
                break
            if "eval" in words:
                with torch.no_grad():
                    model(torch.ones(2, WIDTH, device=DEVICE))
    record.done(session)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
