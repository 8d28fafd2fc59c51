"""Time an urgent transfer on idle links, and while a checkpoint's copy fills them, with and without lanes.

Two real agents in network namespaces, two links. The urgent transfer is a recovery's `snapshot.fetch`.
Needs iproute2 and the right to make namespaces.
"""

import statistics
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from gridagent.node.fabric.changes import queue_commands
from support.fleets.lane_fleet import MIB, LaneFleet, Saved
from support.fleets.links import APART, Links

LINK_MBIT, ROUNDS = 200, 3
URGENT_BYTES, CHUNK_BYTES, CHUNK_COUNT = 48 * MIB, 8 * MIB, 24
SETTLE_S, WATCH_S = 0.5, 1.0
#: By whether copies are paced, and whether the host has a queue for each lane.
NAMES = {
    (False, False): "without lanes",
    (False, True): "queues only",
    (True, False): "pacing only",
    (True, True): "lanes",
}


def set_queues(links: Links, by_lane: bool) -> None:
    for device in ("link0", "link1"):
        links.run(1, f"tc qdisc replace dev {device} root pfifo", f"tc qdisc del dev {device} root")
        commands = queue_commands(device, LINK_MBIT)
        # Without its filters the same shaper has one queue for all.
        links.run(1, *(command for command in commands if by_lane or " filter " not in command))


def one_round(fleet: LaneFleet) -> tuple[float, float, float, float]:
    """Return the idle time, the busy time, the copy's share of the links before it, and the copy's time."""
    idle_s = fleet.fetch_snapshot(URGENT_BYTES)
    saved, began_s = Saved(fleet, CHUNK_COUNT, CHUNK_BYTES).commit(), time.monotonic()
    time.sleep(SETTLE_S)
    before_bytes, watched_s = sum(fleet.links.received_bytes(2)), time.monotonic()
    time.sleep(WATCH_S)
    bytes_per_s = (sum(fleet.links.received_bytes(2)) - before_bytes) / (time.monotonic() - watched_s)
    busy_s = fleet.fetch_snapshot(URGENT_BYTES)
    assert not saved.copied(), "the copy ended before the urgent transfer"
    saved.wait()
    return idle_s, busy_s, bytes_per_s * 8 / (2e6 * LINK_MBIT), time.monotonic() - began_s


def main() -> None:
    print(f"2 links of {LINK_MBIT} Mbit/s; urgent: {URGENT_BYTES // MIB} MiB; medians of {ROUNDS} rounds")
    with Links() as links:
        for (paced, by_lane), name in NAMES.items():
            set_queues(links, by_lane)
            with closing(LaneFleet(links, 2, f"checkpoint_pacing = {str(paced).lower()}\n")) as fleet:
                rounds = [one_round(fleet) for _ in range(ROUNDS)]
            idle_s, busy_s, share, copy_s = map(statistics.median, zip(*rounds, strict=True))
            print(
                f"{name:14} idle {idle_s:.2f} s  busy {busy_s:.2f} s  ratio {busy_s / idle_s:.2f}"
                f" (worst {max(busy for _, busy, *_ in rounds) / idle_s:.2f})"
                f"  the copy filled {share:.0%} and took {copy_s:.1f} s",
                flush=True,
            )


if __name__ == "__main__":
    if sys.argv[1:] == ["apart"]:
        main()
    else:
        sys.exit(subprocess.call([*APART, sys.executable, __file__, "apart"]))
