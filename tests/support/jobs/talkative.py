"""A script whose start-up exchanges values in every ordinary way. argv: FOLDER STEPS KIND [attempt].

What rank 0 makes up differs in every process, and the seed differs once the cache exists. Each owner writes
what it has received to FOLDER/received-RANK-EPOCH.json. The kind `large` also broadcasts too much to record.
"""

import json
import os
import warnings

import data
import faults
import record
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import broadcast_object_list  # by name, as libraries do
from torch.nn.parallel import DistributedDataParallel

from gridagent.train import Session


def from_rank_0(value: object) -> object:
    objects = [value if rank == 0 else None]
    broadcast_object_list(objects)
    return objects[0]


warnings.simplefilter("ignore")
dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
cache, saved = record.FOLDER / "cache", record.FOLDER / "saved"
cached = cache.exists()
dist.barrier()
if not cached:  # a branch that no spare takes
    from_rank_0("building the cache")
    cache.touch()
seed = torch.tensor([6 if cached else 5]) if rank == 0 else torch.empty(1, dtype=torch.int64)
dist.broadcast(seed, 0)
total = torch.tensor([rank + 1.0])
dist.all_reduce(total, async_op=True).wait()
scattered, pids, passed = [None], [None] * world, [None]
gathered = [None] * world if rank == 0 else None
dist.scatter_object_list(scattered, [os.urandom(r + 1).hex() for r in range(world)] if rank == 0 else None)
dist.all_gather_object(pids, os.getpid())
dist.gather_object(os.urandom(rank + 1).hex(), gathered)
if rank > 0:
    dist.recv_object_list(passed, src=rank - 1)
if rank < world - 1:
    dist.send_object_list([os.urandom(4).hex()], dst=rank + 1)
name = from_rank_0(f"secret-{os.urandom(8).hex()}")
received = [name, seed.item(), total.item(), scattered, pids, gathered, passed]
if "large" in record.MORE:
    dist.broadcast(torch.ones(100_000), 0)

torch.manual_seed(7)
layers = torch.nn.Sequential(torch.nn.Linear(data.FEATURES, 600), torch.nn.Dropout(0.1))
dist.broadcast(layers[0].weight.data, 0)  # too large to record, and restored anyway
model = DistributedDataParallel(layers)
scale = {"scale": torch.tensor(3.0 if cached else 2.0)}
dcp.save(scale, checkpoint_id=saved)
dcp.async_save(scale, checkpoint_id=saved / "async").result()
scale["scale"].zero_()
dcp.load(scale, checkpoint_id=saved)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
loader = data.Loader(rank + 10 * int(seed))
session = Session(model=model, optimizer=optimizer, loader=loader)
record.seed(100 + rank)


def write() -> None:
    (record.FOLDER / f"received-{rank}-{session.generation}.json").write_text(json.dumps(received))


session.on_takeover(write)
if session.is_owner:
    write()
while not record.over(session):
    for batch in session.batches(loader):
        with faults.attempt(session):
            record.before_step(session)
            if session.step >= 2:  # not in the first step
                batch = batch * from_rank_0({"gain": 1 + session.step / 100})["gain"]
            if not session.is_owner:  # never on a live rank
                from_rank_0("warming up")
                dist.scatter_object_list([None], ["a"] * world if rank == 0 else None)
                dist.all_gather_object([None] * world, rank)
            loss = model(batch).square().mean() * scale["scale"] / total[0]
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            record.wrote(session, loss)
            session.end_step(loss=loss)
        if record.over(session):
            break
record.done(session)
dist.destroy_process_group()
