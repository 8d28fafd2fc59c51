"""Requests that are pending when an agent is killed, seen from both ends of its socket."""

import signal
import socket
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridagent import wire
from gridagent.common.local import framing
from gridagent.common.local.agent_link import Link, LinkError
from support.fleets.agents import DEADLINE_S, Fleet, Refused, fleet, wait_for


@pytest.fixture
def world() -> Iterator[Fleet]:
    with fleet() as made:
        yield made


def hello() -> wire.Hello:
    return wire.Hello(role="rank", session="s", pid=1)


def messages(connection: socket.socket) -> Iterator[wire.Message]:
    unframer = framing.Unframer(at_agent=True)
    while data := connection.recv(1 << 16):
        yield from unframer.feed(data)


@pytest.mark.quick
def test_a_request_to_a_dying_agent_fails_at_once_and_the_link_reconnects() -> None:
    with tempfile.TemporaryDirectory(prefix="g") as folder, ThreadPoolExecutor(1) as pool:
        path = Path(folder) / "agent.sock"
        server = socket.socket(socket.AF_UNIX)
        server.bind(str(path))
        server.listen()
        link = Link(str(path), hello)
        link.start()
        connection, _ = server.accept()
        assert link.connected.wait(DEADLINE_S)
        asked = pool.submit(link.request, "meet", {}, 10 * DEADLINE_S)
        next(m for m in messages(connection) if isinstance(m, wire.Ask))
        connection.close()
        with pytest.raises(LinkError, match="exited before replying"):
            asked.result(DEADLINE_S)
        connection, _ = server.accept()
        assert isinstance(next(messages(connection)), wire.Hello)
        link.close(wire.Farewell(reason="finished"))
        connection.close()
        server.close()


def test_a_restarted_agent_lets_sessions_reconnect_before_reporting_them_missing(world: Fleet) -> None:
    agent = world.agent("n1").start()
    client = agent.client()
    client.lease()
    order = {"session": "elsewhere", "handover": "h1"}
    with pytest.raises(Refused, match="not-found"):
        client.op("handover.release", order)
    peer = world.peer(agent, job="j", rank=0)
    agent.end(signal.SIGKILL)
    agent.start()
    with pytest.raises(Refused, match="starting"):
        client.op("handover.release", order)
    wait_for("the session is back", lambda: [r for r in client.status().ranks if r.session == peer.session])
    assert client.op("handover.release", {**order, "session": peer.session}).state == "done"
