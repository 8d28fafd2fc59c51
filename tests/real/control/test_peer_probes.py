"""When a node goes silent, its peers distinguish a dead agent from a dead machine."""

import signal
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import urlsplit

from gridagent.common.journal import read
from support.fleets.swap_fleet import swap_fleet, wait_for


@contextmanager
def nobody_at(url: str) -> Iterator[None]:
    """Imitate a dead machine: the listen queue is full, so the kernel silently drops connections."""
    address = (urlsplit(url).hostname, urlsplit(url).port)
    with socket.create_server(address, backlog=0), socket.socket() as waiting:
        waiting.setblocking(False)
        waiting.connect_ex(address)
        yield


def test_a_dead_machine_is_declared_failed_and_a_dead_agent_is_not() -> None:
    with swap_fleet() as fleet:
        witness, _, alive, dead = fleet.nodes("n1", "n2", "n3", "n4")
        client = fleet.controller()
        wait_for("all nodes are followed", lambda: len(client.health()["followed"]) == 4)
        alive.end(signal.SIGKILL)
        with witness.client().stream(0) as records:
            probe = next(record["v"] for record in records if record.get("v", {}).get("target") == "n3")
        assert probe["rtt_us"] > 0

        def decided() -> list[tuple[str, str]]:
            decisions = (record.data for record in read(fleet.home.journal) if record.kind == "decision")
            return [
                (decision["node"], decision["rule"])
                for decision in decisions
                if decision.get("type") == "decision"
            ]

        dead.end(signal.SIGKILL)
        with nobody_at(dead.url):
            assert wait_for("a decision", decided) == [("n4", "heartbeat.two-observers")]
