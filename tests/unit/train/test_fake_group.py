"""The fake process group answers every torch collective as a real group would, without peers."""

import subprocess
import sys
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from torch.distributed import HashStore
from torch.nn.parallel import DistributedDataParallel

from gridagent.train.collectives.fake_group import FakeGroup, FakeStore
from gridagent.train.collectives.group import COLLECTIVES, ForwardingGroup, GroupRegistry


def test_the_fake_group_implements_every_forwarded_collective() -> None:
    missing = [name for name in COLLECTIVES if not callable(getattr(FakeGroup, name, None))]
    assert missing == []
    assert all(name in vars(ForwardingGroup) for name in COLLECTIVES)


@pytest.mark.costly
def test_what_a_newer_torch_adds_reaches_the_inner_group() -> None:
    script = """
import datetime, torch, torch.distributed as dist

def sum_twice(self, tensor):
    "sum_twice(self, tensor: torch.Tensor) -> c10d::Work"
    return self.allreduce([tensor.mul_(2)])

hooked = []
dist.ProcessGroup.sum_twice = sum_twice
dist.ProcessGroup.register_some_hook = lambda self, hook: hooked.append((self, hook))
dist.ProcessGroup.count_backends = lambda self: len(self._device_types)
dist.ProcessGroup.open_channel = lambda self: self._get_backend(torch.device("cpu"))
dist.ProcessGroup.supports_more = property(lambda self: type(self) is dist.ProcessGroup)

from gridagent.train import CONTEXT
from gridagent.train.collectives import backend, own_connections

backend.register(registry := CONTEXT.registry)
dist.init_process_group("grid", store=dist.HashStore(), rank=0, world_size=1)
world = dist.group.WORLD
world.sum_twice(value := torch.ones(1)).wait()
assert (value.item(), "sum_twice" in registry.methods) == (2, True)
assert world.supports_more
assert world.count_backends() == len(world.inner._device_types)
world.register_some_hook(print)
following = world.build(dist.HashStore(), datetime.timedelta(seconds=60))
assert hooked == [(world.inner, print), (following, print)]
assert own_connections.library_in_use([]) == ""
assert world.open_channel().name() == "gloo"
assert own_connections.library_in_use([]) == "ProcessGroup.open_channel"
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def one_rank(name: str, fake: FakeGroup | None) -> ForwardingGroup:
    """Return a one-rank group backed by gloo or by a fake process group."""
    registry = GroupRegistry()
    registry.fake_group_factory = (lambda _rank, _size: fake) if fake else None

    class Options:
        global_ranks_in_group = [0]
        group_rank, group_size, group_id = 0, 1, name
        store = HashStore()
        timeout = timedelta(seconds=20)

    return registry.create(Options())


def run_collectives(group: ForwardingGroup) -> list[torch.Tensor]:
    """Run every collective and return the resulting tensors."""
    own = torch.arange(6, dtype=torch.float32)
    made = {
        name: torch.full((6,), -1.0) for name in ("gather", "single", "scatter", "rs", "rss", "a2a", "base")
    }
    works = [
        group.allreduce([own]),
        group.broadcast([own]),
        group.reduce([own]),
        group.allgather([[made["gather"]]], [own]),
        group._allgather_base(made["single"], own),
        group.scatter([made["scatter"]], [[own]]),
        group.reduce_scatter([made["rs"]], [[own]]),
        group._reduce_scatter_base(made["rss"], own, dist.ReduceScatterOptions()),
        group.alltoall_base(made["a2a"], own, [], []),
        group.gather([[made["base"]]], [own]),
        group.barrier(),
    ]
    for work in works:
        work.wait()
    assert group.in_flight() == 0
    return [own, *made.values()]


def test_a_fake_group_of_one_rank_matches_gloo() -> None:
    real = one_rank("real", None)
    fake_backed = one_rank("alike", FakeGroup(0, 1))
    for one, other in zip(run_collectives(real), run_collectives(fake_backed), strict=True):
        assert torch.equal(one, other)
    real.shutdown()


def test_shapes_with_more_ranks() -> None:
    fake = FakeGroup(1, 3)
    own = torch.arange(4.0)
    gathered = torch.empty(12)
    fake.all_gather_single(gathered, own).wait()
    assert torch.equal(gathered, own.repeat(3))
    in_place = torch.arange(12.0)
    fake.all_gather_single(in_place, in_place[4:8]).wait()  # as FSDP2 does
    assert torch.equal(in_place, torch.arange(4.0, 8.0).repeat(3))
    part = torch.empty(4)
    fake.reduce_scatter_single(part, torch.arange(12.0)).wait()
    assert torch.equal(part, torch.arange(4.0, 8.0))


def test_ddp_adopts_the_replayed_buckets() -> None:
    """The layout of a job whose rank 0 saw its gradients in another order."""
    layout = [[0, 1, 5], [4, 3, 2]]
    registry = GroupRegistry()
    registry.fake_group_factory = lambda rank, size: FakeGroup(rank, size, layout)
    dist.Backend.register_backend("grid-test", registry.create, extended_api=True, devices=["cpu"])
    dist.init_process_group("grid-test", store=FakeStore(3), rank=1, world_size=3)
    try:
        linear = torch.nn.Linear
        model = DistributedDataParallel(torch.nn.Sequential(linear(4, 4), linear(4, 4), linear(4, 4)))
        for _ in range(3):
            model(torch.ones(2, 4)).sum().backward()
        buckets = model._get_ddp_logging_data()["rebuilt_per_bucket_param_indices"]
        assert buckets.replace(", ", ",") == ",".join(" ".join(map(str, bucket)) for bucket in layout)
    finally:
        del model
        dist.destroy_process_group()
