"""A quorum job that trains until the step in FOLDER/stop. usage: replicated.py FOLDER SHARDS

While FOLDER/broken exists, a new process fails at its start.
"""

import json
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from gridagent.train import Session


def main(folder: Path, shards: int) -> None:
    if (folder / "broken").exists():
        raise FileNotFoundError("the data set is gone")
    dist.init_process_group("grid")
    rank = dist.get_rank()
    torch.manual_seed(7)
    model = nn.Sequential(nn.Linear(8, 16), nn.GELU(), nn.Linear(16, 8))
    if shards > 1:
        from torch.distributed.fsdp import fully_shard

        shape = (dist.get_world_size() // shards, shards)
        fully_shard(model, mesh=dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    session = Session(model=model, optimizer=optimizer)
    stop = folder / "stop"
    for step in session.steps(10**6):
        if stop.exists() and step >= int(stop.read_text() or 10**6):
            break
        with session.attempt():
            batch = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank))
            loss = nn.functional.mse_loss(model(batch), batch.roll(1, dims=1))
            time.sleep(0.1)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            session.end_step(loss=loss)
    (folder / f"digests-{rank}.json").write_text(json.dumps(session.close()))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
