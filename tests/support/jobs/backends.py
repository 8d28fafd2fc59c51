"""Make groups in every ordinary way and write what torch says of them. usage: backends.py OUT BACKEND"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed import init_process_group  # by name, and before gridagent
from torch.distributed.device_mesh import init_device_mesh

from gridagent.train import CONTEXT, Session

init_process_group(sys.argv[2] or None)
mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("dp", "tp"), backend_override={"tp": "fake"})
made = [dist.group.WORLD, dist.new_group(), dist.new_group([0]), dist.new_group(backend="gloo")]
groups = [group for group in [*made, mesh.get_group("dp")] if isinstance(group, dist.ProcessGroup)]
answers = []
for group in groups:
    total = torch.ones(1)
    dist.all_reduce(total, group=group)
    name = group.name().replace("undefined", "gloo")  # torch loses it for "cpu:gloo" beside any plug-in
    answers.append([dist.get_backend(group), dist.get_backend_config(group), name, total.item()])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
session = Session(model=model)
for batch in session.batches([torch.ones(2)]):
    with session.attempt():
        model(batch).sum().backward()
        session.end_step()
kinds = sorted({type(group).__name__ for group in groups})
Path(sys.argv[1]).write_text(json.dumps([answers, kinds, CONTEXT.registry.foreign_group()]))
dist.barrier()
dist.destroy_process_group()
