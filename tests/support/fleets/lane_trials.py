"""What test_lanes.py runs in a network namespace of its own. argv: the number of paths, and trials."""

import itertools
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from gridagent.common.journal import Tail
from gridagent.wire.lanes import LANES, Lane
from support.fleets.agents import wait_for
from support.fleets.journal_records import records
from support.fleets.lane_fleet import MIB, LaneFleet, Saved
from support.fleets.links import Links, addresses


@contextmanager
def rule(fleet: LaneFleet, node: int, text: str, hook: str = "prerouting") -> Iterator[Callable[[], int]]:
    """Apply an nftables rule on a node, and yield a reader of its counter's bytes."""
    run = fleet.links.run
    run(node, f"nft table ip trial {{ chain it {{ type filter hook {hook} priority 0; {text}; }}; }}")
    yield lambda: int(re.findall(r"packets \d+ bytes (\d+)", run(node, "nft list table ip trial"))[0])
    run(node, "nft delete table ip trial")


@contextmanager
def sends(fleet: LaneFleet, node: int, lane: Lane, size_bytes: int) -> Iterator[None]:
    dscp, priority = LANES[lane]
    with rule(fleet, node, f"ip dscp {dscp} meta priority 0:{priority} counter", "postrouting") as counted:
        yield
        assert counted() >= size_bytes, (lane, counted())


def marks(fleet: LaneFleet) -> None:
    before = fleet.links.received_bytes(2)
    with sends(fleet, 1, "urgent", 4 * MIB):
        fleet.fetch_snapshot(4 * MIB + 1)
    assert all(now - then > MIB for now, then in zip(fleet.links.received_bytes(2), before, strict=True))
    with sends(fleet, 1, "background", 10_000):  # a very busy receiver gets the rest promoted
        saved = Saved(fleet, 2).commit().wait()
    with sends(fleet, 2, "urgent", 2 * MIB):
        saved.restore()


def lost_link(fleet: LaneFleet, link: int = 0) -> None:
    """Each kind of transfer loses the link after 5 MiB on it, and sends only what was in flight again."""
    fleet.links.limit(200)
    saved, lose = Saved(fleet, 16), f"iifname link{link} quota over 5 mbytes counter drop"
    for transfer in (lambda: fleet.fetch_snapshot(16 * MIB), lambda: saved.commit().wait()):
        before = fleet.links.received_bytes(2)[1 - link]
        with rule(fleet, 2, lose) as dropped:
            transfer()
            assert dropped()
        assert fleet.links.received_bytes(2)[1 - link] - before < 16 * MIB
    fleet.controller()
    changes = (r.data["path_change"] for r in records(Tail(fleet.home.journal)) if "path_change" in r.data)
    paths = [" -> ".join(pair) for pair in zip(addresses(1), addresses(2), strict=True)]
    assert {(c["traffic"], c["path"], c["moved_to"]) for c in itertools.islice(changes, 2)} == {
        (traffic, paths[link], paths[1 - link]) for traffic in ("snapshots", "checkpoints")
    }
    with rule(fleet, 1, lose) as dropped:
        wait_for("a restore uses the link again, and loses it", lambda: saved.restore() or dropped())
    assert "moved_to" not in next(changes)


def lost_second_link(fleet: LaneFleet) -> None:
    lost_link(fleet, 1)


def starved(fleet: LaneFleet) -> None:
    with rule(fleet, 2, f"ip dscp {LANES['background'].dscp} counter drop") as dropped:
        Saved(fleet, 6).commit().wait().restore()
        assert dropped()
    wait_for("it is reported", lambda: "starved" in fleet.pacing().promoted)


def congested(fleet: LaneFleet) -> None:
    fleet.links.limit(50)
    wait_for(
        "the queue is noticed",
        lambda: Saved(fleet, 8).commit().wait() and "round trips" in fleet.pacing().backoffs,
    )


def ecn(fleet: LaneFleet) -> None:
    fleet.links.limit(50)
    for node in (1, 2):
        fleet.links.sysctl(node, "ipv4/tcp_ecn", "1")
    Saved(fleet, 4).commit().wait()
    assert "ECN marks" not in fleet.pacing().backoffs
    with rule(fleet, 1, "ip ecn ect0 numgen inc mod 10 0 counter ip ecn set ce", "postrouting") as marked:
        Saved(fleet, 8).commit().wait().restore()
        assert marked()
    wait_for("the marks are noticed", lambda: "ECN marks" in fleet.pacing().backoffs)


def slow_steps(fleet: LaneFleet) -> None:
    rank = fleet.peer(fleet.sender, job="j", rank=0, world_size=1)
    entries = [[step, 1.0, 0.1 if step < 20 else 0.2] for step in range(24)]
    rank.send("progress", job="j", rank=0, epoch=0, entries=entries)
    wait_for(
        "slow steps are noticed",
        lambda: Saved(fleet, 32, every_s=4).commit().wait() and "step time" in fleet.pacing().backoffs,
    )
    rank.end()


def emergency(fleet: LaneFleet) -> None:
    fleet.links.limit(50)
    with sends(fleet, 1, "replication", 8 * MIB):
        saved = Saved(fleet, 16).commit()
        saved.line.close()
        saved.wait()
    fleet.op(fleet.sender, "node.cordon", reason="its GPU is failing")
    Saved(fleet, 24).commit().wait()
    wait_for("both are reported", lambda: {"last checkpoint", "node cordoned"} <= {*fleet.pacing().promoted})
    client = fleet.controller()
    wait_for(
        "the console gets them", lambda: any("cordoned" in row.pacing for row in next(client.live()).nodes)
    )


if __name__ == "__main__":
    with Links() as links, closing(LaneFleet(links, int(sys.argv[1]))) as made:
        for trial in sys.argv[2:]:
            globals()[trial](made)
