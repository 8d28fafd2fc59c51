"""The job of quorum_steps.py under torchft: a lighthouse and four replicas, each a fork of this process.

A killed replica is replaced at once by another fork, which has imported everything, as a parked spare has.

usage: uneven_torchft.py FOLDER JOIN_TIMEOUT_MS
"""

import multiprocessing
import signal
import sys
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier
from pathlib import Path
from typing import Any

import torch._dynamo  # noqa: F401  # the first optimizer imports it, which takes seconds
from torch.distributed import TCPStore
from torchft import DistributedDataParallel, Manager, ProcessGroupGloo
from torchft._torchft import LighthouseServer
from uneven import Training

REPLICAS, QUORUM = 4, 3
#: torchft's defaults (5 s, 60 s and 100 ms) suit longer steps; with them the kills would decide the result.
HEARTBEAT_TIMEOUT_MS, TIMEOUT, TICK_MS = 500, timedelta(seconds=1), 5
FORKS = multiprocessing.get_context("fork")


def lighthouse(join_timeout_ms: int, parent: Connection) -> None:
    server = LighthouseServer("127.0.0.1:0", QUORUM, join_timeout_ms, TICK_MS, HEARTBEAT_TIMEOUT_MS)
    parent.send(f"http://127.0.0.1:{server.address().rpartition(':')[2]}")
    signal.pause()


def train(folder: Path, replica: int, address: str, start: Barrier | None) -> None:
    training = Training(folder, replica)
    parts = {"model": training.model, "optimizer": training.optimizer}

    def load(state: dict[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(state[name])

    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        min_replica_size=QUORUM,
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=store.port,
        lighthouse_addr=address,
        hostname="127.0.0.1",
        replica_id=f"g{replica}",
        init_sync=False,
    )
    model = DistributedDataParallel(manager, training.model)
    if start:
        start.wait()
    while manager.batches_committed() < training.batches:
        manager.start_quorum()
        training.optimizer.zero_grad()
        training.backward(model, manager.current_step())
        if manager.should_commit():
            training.set_rate(manager.batches_committed() - manager.num_participants())
            training.optimizer.step()
            training.log(manager.current_step() - 1, manager.batches_committed())
    training.validate()
    signal.pause()


def main() -> None:
    folder, (ours, theirs) = Path(sys.argv[1]), FORKS.Pipe()
    FORKS.Process(target=lighthouse, args=(int(sys.argv[2]), theirs)).start()
    address, start = ours.recv(), FORKS.Barrier(REPLICAS)
    replicas = {}

    def fork(replica: int, start: Barrier | None) -> None:
        child = FORKS.Process(target=train, args=(folder, replica, address, start))
        child.start()
        replicas[child.sentinel] = replica, child

    for replica in range(REPLICAS):
        fork(replica, start)
    while True:
        for ended in wait(list(replicas)):
            fork(replicas.pop(ended)[0], None)


if __name__ == "__main__":
    main()
