"""A rank is slow, then dies while a message to it is half sent; by itself gloo would wait for an hour."""

import fcntl
import os
import signal
import socket
import sys
import tempfile
import termios
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist

from gridagent.train.collectives import sockets
from gridagent.train.collectives.backend import register
from gridagent.train.collectives.failures import StepAborted
from gridagent.train.collectives.group import GroupRegistry


def received_bytes(descriptor: int) -> int:
    with socket.socket(fileno=os.dup(descriptor)) as ours:  # tcpi_bytes_received
        return int.from_bytes(ours.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 136)[128:], sys.byteorder)


def until(happened: Callable[[], bool]) -> None:
    while not happened():
        time.sleep(0.001)


def main(how: str, folder: str) -> None:
    alive = os.pipe()
    child = os.fork()
    register(registry := GroupRegistry())
    store = dist.FileStore(f"{folder}/store", 2)
    dist.init_process_group(
        "grid", store=store, rank=int(not child), world_size=2, timeout=timedelta(hours=1)
    )
    large = torch.zeros(64 << 20, dtype=torch.uint8)
    if not child:
        if not os.fork():  # a loader's worker that outlives it
            os.close(alive[1])
            os.read(alive[0], 1)
            os._exit(0)
        store.wait(["late"])
        dist.barrier()
        dist.send(torch.ones(1), 0)
        store.wait(["ask"])
        dist.broadcast(large, 0)
        os._exit(1)
    failures = registry.tolerate_failures()
    failures.armed, failures.grace_s = True, 0.0
    slow = dist.barrier(async_op=True)
    with suppress(RuntimeError):
        slow.wait(timeout=timedelta(seconds=0.3))
    store.set("late", "")
    assert (slow.wait(), dist.recv(torch.ones(1)), failures.failure) == (True, 1, "")
    (descriptor,) = sockets.for_groups([registry.groups()[0].inner]).values()
    before = received_bytes(descriptor)
    store.set("ask", "")
    until(lambda: received_bytes(descriptor) > before)  # it is ready to receive
    os.kill(child, signal.SIGSTOP)
    os.waitpid(child, os.WUNTRACED)
    work = dist.broadcast(large, 0, async_op=True)
    until(lambda: int.from_bytes(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)), sys.byteorder) > 4096)
    os.kill(child, signal.SIGKILL)
    with suppress(StepAborted):
        (work if how == "wait" else work.get_future()).wait()
    assert "lost during a collective" in failures.failure, failures.failure
    assert failures.got_placeholder
    assert failures.wait_until_dropped(600)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made:
        main(sys.argv[1], made)
