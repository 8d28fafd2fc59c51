"""An endless torch job, for a test's troubles. usage: troubled.py OUT ANY ddp|fsdp|pipeline [WORD ...]

In each step a rank runs the Python in OUT/PHASE-RANK, for the phases `data` and `compute`. With the word
`workers`, a loader's worker fetches the data. Further words: `session`, `wandb`, and `uneven` for batches of
random length, an evaluation by rank 0 and its saves. STEP_S is the time of a step, most of which it sleeps.
"""

import contextlib
import json
import os
import random
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

out, parallelism, *words = Path(sys.argv[1]), *sys.argv[3:]
STEP_S = float(os.environ.get("STEP_S", "0.2"))
if "session" in words:
    from gridagent.train import Session


def obey(phase: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        exec(compile((out / f"{phase}-{rank}").read_text(), "trouble.py", "exec"))


class Batches(torch.utils.data.Dataset):
    def __len__(self) -> int:
        return 10**6

    def __getitem__(self, index: int) -> torch.Tensor:
        obey("data")
        return torch.randn(8, 16, generator=torch.Generator().manual_seed(index))


class Layer(nn.Linear):
    def forward(self, batch: torch.Tensor) -> torch.Tensor:
        time.sleep(STEP_S / calls * (lengths.uniform(0.6, 1.4) if "uneven" in words else 1))
        obey("compute")
        return super().forward(batch)


def rank_0s_own_work(step: int) -> None:
    if step % 40 == 39:  # an evaluation
        for _ in range(20):
            time.sleep(STEP_S / 2)
    if step % 15 == 14:
        torch.save(torch.zeros(1 << 20), out / "model.pt")
        time.sleep(STEP_S)


dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
lengths = random.Random(f"{os.environ.get('SEED')} {rank}")
torch.manual_seed(0)
model: nn.Module = Layer(16, 16)
calls = 1
if parallelism == "ddp":
    model = nn.parallel.DistributedDataParallel(model)
elif parallelism == "fsdp":
    from torch.distributed.fsdp import fully_shard

    model = nn.Sequential(model, nn.Linear(16, 16))
    for part in (*model, model):
        fully_shard(part, mesh=dist.init_device_mesh("cpu", (world,)))
else:
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    calls, STEP_S = 8, STEP_S * (1.25 if rank == 1 else 1)  # one stage has more to do
    stage = PipelineStage(model, rank, world, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 8, loss_fn=nn.functional.mse_loss)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
if "wandb" in words:
    import wandb

    wandb.init(mode="offline", dir=out, settings=wandb.Settings(x_stats_sampling_interval=2))
loader = torch.utils.data.DataLoader(Batches(), 1, num_workers=int("workers" in words), collate_fn=torch.cat)
session = Session(model=model, optimizer=optimizer, loader=loader) if "session" in words else None
step = 0
with (out / f"rank-{rank}.jsonl").open("a+", buffering=1) as log:
    for batch in session.batches(loader) if session else loader:
        if parallelism == "pipeline":
            schedule.step(*[batch] * (rank == 0), **{"target": batch} if rank == world - 1 else {})
        else:
            model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if "uneven" in words and rank == 0:
            rank_0s_own_work(step)
        if session is None or session.is_owner:
            print(json.dumps([step, "", time.time(), os.getpid()]), file=log)
        step += 1
        if session:
            session.end_step()
