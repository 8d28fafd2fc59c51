"""Compare each transport with its bare link: the same bytes between two processes, unchecked.

  tcp       `send_state` over the encrypted streams; bare: as many plain TCP connections, a thread each
  backend   `send_state` over the job's backend (gloo); bare: its sends of one block of memory

The state is the demo's model with AdamW, and the clock stops when the target has verified it. Loopback is a
memory copy by the same cores that encrypt and hash, so each pair also runs on a link of limited rate:
the loopback of its own network namespace, behind a token bucket. That needs `unshare` and iproute2.

usage: python benchmarks/transports.py [--megabytes 250] [--repetitions 5] [--gbit-per-s 0 10 5]
"""

import argparse
import multiprocessing
import os
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from cut_floor import fill, make_state
from torch.distributed import TCPStore

from gridagent.train import CONTEXT
from gridagent.train.collectives.inner import inner_group
from gridagent.train.state.packing import memory_of
from gridagent.train.transport.backend import HOST_MESSAGE_BYTES
from gridagent.train.transport.encrypted import KeyPair, Listener, connect
from gridagent.train.transport.negotiation import open_transport
from gridagent.train.transport.streams import usable_streams
from gridagent.train.transport.transfer import receive_state, send_state

HOST = "127.0.0.1"
Way = Callable[[], object]  #: moves the state once


class End:
    """One process. Both make the same calls in the same order."""

    def __init__(self, pipe: Connection, megabytes: int, *, sends: bool) -> None:
        self.pipe, self.sends = pipe, sends
        self.state = make_state(megabytes, seed=int(sends))
        nbytes = sum(entry.nbytes for entry in self.state.inventory())
        self.block = torch.ones(max(nbytes, self.exchange(nbytes)), dtype=torch.uint8)
        self.ways = {
            "bare tcp": self.bare_tcp(),
            "tcp": self.product("tcp"),
            "bare backend": self.bare_backend(),
            "backend": self.product("backend"),
        }

    def exchange(self, value: object = None) -> Any:
        self.pipe.send(value)
        return self.pipe.recv()

    def bare_tcp(self) -> Way:
        parts = [memory_of(part) for part in self.block.chunk(usable_streams())]
        with socket.create_server((HOST, 0)) as server:
            peer = self.exchange(server.getsockname())
            links = [socket.create_connection(peer) if self.sends else server.accept()[0] for _ in parts]
        pool, carry = ThreadPoolExecutor(len(parts)), socket.socket.sendall if self.sends else fill
        return lambda: list(pool.map(carry, links, parts))

    def bare_backend(self) -> Way:
        server = TCPStore(HOST, 0, is_master=True, wait_for_workers=False)
        port = self.exchange(server.port)
        store = server if self.sends else TCPStore(HOST, port)
        group: Any = inner_group(store, int(not self.sends), 2, timedelta(minutes=2), "gloo")

        def move() -> None:
            start = group.send if self.sends else group.recv
            for work in [start([part], int(self.sends), 0) for part in self.block.split(HOST_MESSAGE_BYTES)]:
                work.wait()

        return move

    def product(self, name: str) -> Way:
        keys, listener = KeyPair(), Listener(HOST, "benchmark")
        port, public = self.exchange((listener.port, listener.meet(self.exchange(keys.public), "state")))
        channel = (
            connect(HOST, port, keys, public, "benchmark", "state") if self.sends else listener.accept(60)[1]
        )
        listener.close()
        transport: Any = open_transport(channel, name, CONTEXT.registry, sends=self.sends)
        if why := transport.describe().fallback:
            raise SystemExit(f"cannot measure the backend: {why}")
        if self.sends:
            return lambda: send_state(transport, self.state.inventory(), self.state.rng_entries)
        return lambda: receive_state(transport, self.state)

    def measure(self, name: str) -> tuple[float, float]:
        """Return the seconds of one move, and the CPU seconds of both ends."""
        self.exchange()
        began_s, cpu_s = time.perf_counter(), time.process_time()
        self.ways[name]()
        cpu_s = time.process_time() - cpu_s
        cpu_s += self.exchange(cpu_s)
        return time.perf_counter() - began_s, cpu_s


def limit_link(gbit_per_s: float) -> None:
    queue = f"tbf rate {gbit_per_s}gbit burst 4mb latency 50ms" if gbit_per_s else "noqueue"
    subprocess.run(f"tc qdisc replace dev lo root {queue}".split(), check=True)


def run(pipe: Connection, options: argparse.Namespace, sends: bool) -> None:
    end = End(pipe, options.megabytes, sends=sends)
    for gbit_per_s in options.gbit_per_s:
        if sends:
            limit_link(gbit_per_s)
        # Every way once per round, so that load affects all alike. The first round warms up.
        rounds = [{name: end.measure(name) for name in end.ways} for _ in range(options.repetitions + 1)]
        if sends:
            show(gbit_per_s, len(end.block), rounds[1:])


def show(gbit_per_s: float, nbytes: int, rounds: list[dict[str, tuple[float, float]]]) -> None:
    print(f"\n{nbytes / 1e6:.0f} MB over {f'{gbit_per_s:g} Gbit/s' if gbit_per_s else 'plain loopback'}")
    print(f"{'':<14}{'median ms':>10}{'GB/s':>7}{'CPU ms':>8}  x bare")
    for name in rounds[0]:
        took_s, cpu_s = (statistics.median(one[name][at] for one in rounds) for at in (0, 1))
        line = f"{name:<14}{took_s * 1e3:>10.0f}{nbytes / took_s / 1e9:>7.2f}{cpu_s * 1e3:>8.0f}"
        if not name.startswith("bare"):
            ratios = [one[name][0] / one[f"bare {name}"][0] for one in rounds]
            line += f"  {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(line)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=250)
    parser.add_argument("--repetitions", type=int, default=5)
    parser.add_argument("--gbit-per-s", type=float, nargs="+", default=[0, 10, 5], help="0: unlimited")
    parser.add_argument("--left-namespace", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.left_namespace in (None, namespace := os.readlink("/proc/self/ns/net")):
        os.execvp("unshare", ["unshare", "-rn", sys.executable, *sys.argv, "--left-namespace", namespace])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # BBR paces with timers, which on a virtual machine keep even a bare link far below its rate.
    Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")
    print(f"transports: {usable_streams()} streams, load {os.getloadavg()[0]:.1f} at the start")
    ours, theirs = multiprocessing.Pipe()
    target = multiprocessing.get_context("spawn").Process(target=run, args=(theirs, options, False))
    target.start()
    theirs.close()
    try:
        run(ours, options, True)
    finally:
        target.kill()
        target.join()


if __name__ == "__main__":
    main()
