"""Stands in for Ray: a driver waits for workers, which have no RANK and train in a thread of their own."""

import multiprocessing
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import traceable  # noqa: F401


def train(rank):
    dist.init_process_group("gloo", f"file://{Path('meeting').absolute()}", world_size=3, rank=rank)
    Path(f"joined {rank}").touch()
    if rank == int(sys.argv[1]):
        time.sleep(3600)  # driven
    dist.all_reduce(torch.ones(1))


def serve(number):
    thread = threading.Thread(target=train, args=(number,))
    thread.start()
    thread.join()


if __name__ == "__main__":
    workers = [multiprocessing.get_context("fork").Process(target=serve, args=(at,)) for at in range(3)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
