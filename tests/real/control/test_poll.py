"""Polling unresponsive nodes: real agents, and listeners that accept but never reply."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from itertools import pairwise

import pytest

from gridctl.cli.exits import Exit
from gridctl.client.api import Client
from gridctl.control.fleet.polling.poller import pause_s
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate, Request
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import SwapFleet, swap_fleet, wait_for

YES = Gate(who="ann", reason="a test", yes=True)


class Mute:
    """Accepts connections, never replies, and records when each arrived."""

    def __init__(self, host: str) -> None:
        self._server = socket.create_server((host, 0))
        self._kept: list[socket.socket] = []
        self.url = f"https://{host}:{self._server.getsockname()[1]}"
        self.came_s: list[float] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self._kept.append(self._server.accept()[0])
                self.came_s.append(time.monotonic())

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        for open_socket in (self._server, *self._kept):
            open_socket.close()


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1")
        yield made


@contextlib.contextmanager
def beside(fleet: SwapFleet, **urls: str) -> Iterator[Client]:
    """Yield the controller of the fleet with these nodes added."""
    fleet.write_fleet_file()
    text = fleet.home.fleet_file.read_text()
    more = "".join(f'[[node]]\nname = "{name}"\nurl = "{url}"\n' for name, url in urls.items())
    fleet.home.fleet_file.write_text(text + more)
    try:
        yield fleet.controller()
    finally:
        fleet.home.fleet_file.write_text(text)


def node(client: Client, name: str) -> Node:
    return next(node for node in client.view("nodes", Node) if node.name == name)


def test_a_silent_node_is_polled_with_backoff_and_does_not_delay_the_others(fleet: SwapFleet) -> None:
    mute = Mute("127.0.0.201")
    with contextlib.closing(mute), beside(fleet, x1=mute.url) as client:
        for attempts in (1, 2, 3):
            wait_for(f"it was polled {attempts} times", lambda n=attempts: len(mute.came_s) >= n)
            seen = node(client, "n1").seen_unix_s
            wait_for("n1 is polled meanwhile", lambda seen=seen: node(client, "n1").seen_unix_s > seen)
        came_s = list(mute.came_s)
        shortest_s = [pause_s(silences, 1.0) for silences in range(1, len(came_s))]
        pauses_s = [later - earlier for earlier, later in pairwise(came_s)]
        assert all(pause >= least for pause, least in zip(pauses_s, shortest_s, strict=True)), pauses_s
        assert not node(client, "x1").reachable
        with pytest.raises(Refused) as caught:
            client.plan(Request(node="x1"))
        assert caught.value.code == "node-unreachable"
        assert len(mute.came_s) > len(came_s), "planning polls at once"


def test_an_invalid_node_url_is_reported_and_the_other_nodes_are_polled(fleet: SwapFleet) -> None:
    with beside(fleet, x1="https://[::1", x2="https://127.0.0.9:99999", x3="nowhere") as client:
        for name in ("x1", "x2", "x3"):
            found = wait_for(f"{name} was polled", lambda name=name: polled_node(client, name))
            assert not found.reachable
            assert found.error
        seen = node(client, "n1").seen_unix_s
        wait_for("n1 is polled", lambda: node(client, "n1").seen_unix_s > seen)


def polled_node(client: Client, name: str) -> Node | None:
    found = node(client, name)
    return found if found.polled else None


def test_a_returning_node_is_found_and_a_removed_node_is_forgotten(fleet: SwapFleet) -> None:
    with beside(fleet) as client:
        wait_for("n1 answers", lambda: node(client, "n1").reachable)
        fleet.agents["n1"].end()
        wait_for("n1 is silent", lambda: not node(client, "n1").reachable)
        last = node(client, "n1").status
        assert last is not None, "its last status is kept"
        fleet.agents["n1"].start()
        wait_for("n1 is back", lambda: node(client, "n1").reachable)
        wait_for("its stream is read", lambda: client.health()["followed"].get("n1", 0) > last.stream_seq)
    with beside(fleet, x1="https://127.0.0.9:9") as client:
        assert node(client, "x1").status is None
    assert [found.name for found in client.view("nodes", Node)] == ["n1"]


def test_an_unreadable_certificate_blocks_planning_until_it_is_repaired(fleet: SwapFleet) -> None:
    client = fleet.controller()
    certificate = fleet.home.trust / "operator.crt"
    before = certificate.read_bytes()
    certificate.write_text("half of one")
    try:
        wait_for("the error is reported", lambda: "operator.crt" in plan_error(client))
        assert [found.name for found in client.view("nodes", Node)] == ["n1"]
        client.freeze("fleet", YES)  # uses the certificate loaded earlier
        assert fleet.agents["n1"].client("viewer").status().frozen == ["fleet"]
    finally:
        certificate.write_bytes(before)
    wait_for("it plans again", lambda: "operator.crt" not in plan_error(client))
    client.thaw("fleet", YES)


def plan_error(client: Client) -> str:
    try:
        client.plan(Request(node="n9"))
    except Exception as error:
        return str(error)
    return ""


def test_a_node_that_was_enrolled_a_moment_ago_is_known(fleet: SwapFleet) -> None:
    gridctl(fleet.root, "fleet")
    gridctl(fleet.root, "nodes", "n7", expect=Exit.NOT_FOUND)
    where = ["--address", "127.0.0.207:7001", "--controller", "https://127.0.0.1:7000"]
    gridctl(fleet.root, "enroll", "n7", *where)
    (found,) = data(fleet.root, "nodes", "n7")
    assert (found["name"], found["url"], found["reachable"]) == ("n7", "https://127.0.0.207:7001", False)
    shown = gridctl(fleet.root, "nodes", "n7").stdout
    assert "unknown" in shown or "unreachable" in shown
    fleet.write_fleet_file()
