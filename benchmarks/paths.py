"""Move a rank's state over two links of limited rate, beside the same over one.

Two processes in network namespaces run `send_state` and `receive_state`, encrypted and verified, with MPTCP
and with the parallel streams. Each also loses either link, silently, a third of the way through.
Every transfer has new connections. It needs `unshare`, iproute2 and nftables.

usage: python benchmarks/paths.py [--megabytes 100] [--mbit-per-s 400] [--repetitions 3]
"""

import argparse
import multiprocessing
import os
import statistics
import sys
import threading
import time
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from cut_floor import make_state

from gridagent.train import CONTEXT
from gridagent.train.rank.inventory import RankState
from gridagent.train.transport.encrypted import KeyPair, Listener, connect
from gridagent.train.transport.negotiation import open_transport
from gridagent.train.transport.transfer import receive_state, send_state
from support.fleets.links import APART, Links, addresses

#: The mechanism ("": one link), and the link that is lost.
WAYS = [("", None), *((mechanism, lost) for mechanism in ("mptcp", "streams") for lost in (None, 0, 1))]


def target(pipe: Connection, megabytes: int) -> None:
    state, (host, second) = make_state(megabytes, seed=0), addresses(2)
    os.environ.update(GRIDAGENT_ADDR=host, GRIDAGENT_ADDRESSES=second)
    while public := pipe.recv():
        with closing(Listener(host, "benchmark", [second])) as listener:
            pipe.send((listener.port, listener.meet(public, "state"), listener.mptcp))
            channel = listener.accept(60)[1]
        with closing(open_transport(channel, "tcp", CONTEXT.registry, sends=False)) as transport:
            receive_state(transport, state)
            channel.send(b"verified")
            pipe.recv()


def move(
    links: Links, pipe: Connection, state: RankState, mechanism: str, lost: int | None, after_s: float
) -> tuple[float, bool]:
    """Return the seconds of one transfer, and whether it reported a lost path."""
    links.use_mptcp(mechanism == "mptcp")
    os.environ.update(
        GRIDAGENT_ADDR=addresses(1)[0], GRIDAGENT_ADDRESSES=addresses(1)[1] if mechanism else ""
    )
    keys, (host, *further) = KeyPair(), addresses(2)
    pipe.send(keys.public)
    port, public, mptcp = pipe.recv()
    channel = connect(host, port, keys, public, "benchmark", "state", further, try_mptcp=mptcp)
    with closing(open_transport(channel, "tcp", CONTEXT.registry, sends=True)) as transport:
        dropping = threading.Timer(after_s, links.drop, [lost])
        if lost is not None:
            dropping.start()
        began_s = time.perf_counter()
        send_state(transport, state.inventory(), state.rng_entries)
        channel.receive()
        took_s, described = time.perf_counter() - began_s, transport.describe()
        if lost is not None:
            dropping.join()
            links.restore(lost)
        pipe.send(None)
    if described.multipath != mechanism:
        raise SystemExit(f"cannot measure {mechanism}: the transfer used {described.multipath or 'one path'}")
    return took_s, bool(described.lost_paths)


def measure(links: Links, pipe: Connection, options: argparse.Namespace) -> None:
    state = make_state(options.megabytes, seed=1)
    mbit = sum(entry.nbytes for entry in state.inventory()) * 8 / 1e6
    print(f"paths: {mbit / 8:.0f} MB, links of {options.mbit_per_s:g} Mbit/s, load {os.getloadavg()[0]:.1f}")
    move(links, pipe, state, "", None, 0)  # warms up
    links.limit(options.mbit_per_s)
    third_s = mbit / (2 * options.mbit_per_s) / 3
    rounds = [[move(links, pipe, state, *way, third_s) for way in WAYS] for _ in range(options.repetitions)]
    print(f"{'':<22}{'median s':>9}{'Mbit/s':>8}{'losses seen':>13}  x one link")
    for at, (mechanism, lost) in enumerate(WAYS):
        name = (mechanism or "one link") + ("" if lost is None else f", link {lost} lost")
        took_s, seen = statistics.median(one[at][0] for one in rounds), sum(one[at][1] for one in rounds)
        ratios = [one[0][0] / one[at][0] for one in rounds]
        spread = f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{name:<22}{took_s:>9.2f}{mbit / took_s:>8.0f}{seen:>13}  {spread}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--mbit-per-s", type=float, default=400)
    parser.add_argument("--repetitions", type=int, default=3)
    parser.add_argument("--left-namespace", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.left_namespace in (None, namespace := os.readlink("/proc/self/ns/net")):
        os.execvp(APART[0], [*APART, sys.executable, *sys.argv, "--left-namespace", namespace])
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=target, args=(theirs, options.megabytes))
    with Links() as links:
        with links.on(2), theirs:
            process.start()
        links.callback(process.kill)
        measure(links, ours, options)


if __name__ == "__main__":
    main()
