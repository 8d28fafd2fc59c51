"""A plain job of four ranks that takes up the trouble which the file `trouble` names, until that changes.

Rank 2 has the trouble. A comment marks each line at which it is then to be found.
"""

import contextlib
import os
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
import traceable  # noqa: F401
from torch.utils.data import DataLoader, Dataset

TROUBLES = ["", "slow", "uploads", "evaluation", "long steps", "lock", "sleep", "loader", "mismatch"]
RANK = int(os.environ["RANK"])


class Woken(Exception):
    pass


def wake(*_):
    raise Woken


def wanted():
    return Path("trouble").read_text()


def report(trouble, pid=None):
    Path(f"in {trouble} {RANK}.new").write_text(str(pid or os.getpid()))
    Path(f"in {trouble} {RANK}.new").rename(f"in {trouble} {RANK}")


class Rows(Dataset):
    def __len__(self):
        return 10**6

    def __getitem__(self, index):
        if RANK == 2 and wanted() == "loader":
            with contextlib.suppress(Woken):
                signal.signal(signal.SIGUSR1, wake)
                report("worker")
                threading.Event().wait()  # loader
        return torch.randn(64)


def evaluate(model):
    while wanted() == "evaluation":
        model.module(torch.randn(256, 64))  # evaluation


def hang(trouble):
    lock = threading.Lock()
    lock.acquire()
    if trouble == "lock":
        lock.acquire()  # lock
    elif trouble == "sleep":
        while True:
            time.sleep(1)  # sleep
    elif trouble == "slow":
        time.sleep(0.3)  # slow
    elif trouble == "uploads":
        time.sleep(2.5)  # uploads
    elif trouble == "mismatch":
        dist.broadcast(torch.zeros(3), 0)  # mismatch


def main():
    signal.signal(signal.SIGUSR1, wake)
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for batch in DataLoader(Rows(), 4, num_workers=1):
        agreed = torch.tensor(TROUBLES.index(wanted()))
        dist.broadcast(agreed, 0)
        report(trouble := TROUBLES[agreed])
        if RANK == 0:
            evaluate(model) if trouble == "evaluation" else None
        with contextlib.suppress(Woken):
            hang(trouble) if RANK == 2 else None
            time.sleep(600 if trouble == "long steps" else 0.02)
        dist.all_reduce(torch.ones(1))
        model(batch).square().mean().backward()
        optimizer.step()


if __name__ == "__main__":
    main()
