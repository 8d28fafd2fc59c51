"""What a forwarding group connects through: gloo's interfaces, the store, and the watch on its peers."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from torch.distributed import HashStore

from gridagent.train.collectives import sockets
from gridagent.train.collectives.inner import inner_group


def table_of(ends: list[socket.socket]) -> sockets.Sockets:
    return {os.fstat(end.fileno()).st_ino: end.fileno() for end in ends}


def test_the_watch_wakes_for_an_end_and_not_for_data() -> None:
    pairs = [socket.socketpair() for _ in range(40)]
    table, watch = table_of([own for own, _ in pairs]), sockets.EndWatch()
    pairs[3][1].send(b"data")
    assert not watch.wait(table, 0.01, 0.01)
    pairs[37][1].close()
    assert watch.wait(table, 600, 600)
    assert not watch.wait(table_of([own for own, _ in pairs[:30]]), 0.01, 0.01)
    watch.close()
    for pair in pairs:
        for end in pair:
            end.close()


def test_a_long_wait_ends_when_the_watch_is_woken_and_so_lets_go_of_the_connections() -> None:
    own, peer = socket.socketpair()
    with closing(sockets.EndWatch()) as watch, ThreadPoolExecutor(1) as pool, own, peer:
        table = table_of([own])
        watch.wake()
        assert not watch.wait(table, 600, 600)
        waiting = pool.submit(watch.wait, table, 600, 600)
        watch.wake()
        assert not waiting.result(60)
        assert not watch.wait({}, 0, 600)  # connections may appear without a wake-up


def test_the_watch_finds_a_socket_whose_descriptor_was_reused() -> None:
    pairs = [socket.socketpair() for _ in range(40)]
    table, watch = table_of([own for own, _ in pairs]), sockets.EndWatch()
    os.dup2(pairs[0][0].fileno(), pairs[37][0].fileno())
    assert any(watch.wait(table, 0, 0) for _ in pairs)
    watch.close()
    for pair in pairs:
        for end in pair:
            end.close()


@pytest.mark.parametrize(
    ("interfaces", "address", "count"),
    [("", "127.0.0.9", 1), ("lo", "127.0.0.1", 1), ("lo,lo", "127.0.0.1", 2), ("unplugged0", "127.0.0.9", 1)],
)
def test_gloo_listens_on_the_interfaces_that_the_job_names(monkeypatch, interfaces, address, count) -> None:
    monkeypatch.setenv("GRIDAGENT_ADDR", "127.0.0.9")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", interfaces)
    store, before = HashStore(), sockets._open()
    with ThreadPoolExecutor(2) as pool:
        groups = list(
            pool.map(
                lambda rank: inner_group(store, rank, 2, timedelta(minutes=2), all_interfaces=True), (0, 1)
            )
        )
    addresses = []
    for inode, descriptor in (sockets.for_groups(groups) | sockets._open()).items():
        if inode not in before:
            with socket.socket(fileno=os.dup(descriptor)) as duplicate:
                addresses.append(duplicate.getsockname()[0])
    assert len(addresses) == 2 * count
    assert addresses.count(address) >= count
    assert set(addresses) <= {address, "127.0.0.1"}


@pytest.mark.costly
def test_symmetric_memory_finds_a_store_and_the_job_stays_where_it_is() -> None:
    """Only a GPU has such memory, so its rendezvous is replaced by the look-up with which it begins."""
    script = """
import torch, torch.distributed as dist
native = torch._C._distributed_c10d

def rendezvous(tensor, name):
    return dist.ProcessGroup.get_group_store(native._resolve_process_group(name)).add("arrived", 1)

native._SymmetricMemory.rendezvous = staticmethod(rendezvous)
from torch.distributed import _symmetric_memory
from gridagent.train import CONTEXT
from gridagent.train.collectives import backend, own_connections

backend.register(CONTEXT.registry)
dist.init_process_group("grid", store=dist.HashStore(), rank=0, world_size=1)
world = dist.group.WORLD
world.get_group_store().set("key", "value")
assert world.get_group_store().get("key") == b"value"
assert own_connections.library_in_use([]) == ""
assert _symmetric_memory.rendezvous(torch.ones(1), world) == 1
assert native._resolve_process_group(world.group_name) is world
assert own_connections.library_in_use([]) == "symmetric memory"
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
