"""Malformed bodies at every route of a real agent and a real controller: the sender's error, never a 500."""

import re
import socket
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest.mock import MagicMock

import httpx
import pytest

from gridagent.common import identity
from gridagent.node import api
from gridctl.control.api import server
from support.fleets.swap_fleet import SwapFleet, swap_fleet

NOT_JSON = [b'{"x":' + b"[" * depth + b"]" * depth + b"}" for depth in (900, 200_000)]
NOT_JSON += [b'{"reason":"\xff"}', b" " * (2 << 20)]


@pytest.fixture(scope="module")
def fleet() -> Iterator[SwapFleet]:
    with swap_fleet() as made:
        made.nodes("n1")
        yield made


def routes(service: Any) -> Iterator[tuple[str, str]]:
    """Yield the method and a path of each route that takes a body, from the service's own table."""
    for route in service.application().router.routes():
        if route.method in ("POST", "PUT"):
            info = route.resource.get_info()
            path = info.get("path") or info["formatter"]
            for name in re.findall(r"{(\w+)}", path):
                word = re.search(rf"<{name}>([a-z-]+)", info["pattern"].pattern)
                path = path.replace(f"{{{name}}}", word[1] if word else "1")
            yield route.method, path


def test_the_controller_refuses_them(fleet: SwapFleet) -> None:
    fleet.controller()
    bodiless = ("/v1/stop", "/v1/latency")
    tried = [route for route in routes(server.Service(MagicMock(), MagicMock())) if route[1] not in bodiless]
    tried = [route for route in tried if "/hosted/" not in route[1]]  # they refuse within their stream
    assert len(tried) > 10
    with httpx.Client(transport=httpx.HTTPTransport(uds=str(fleet.home.socket)), timeout=60) as client:
        for method, path in tried:
            for body in NOT_JSON:
                answer = client.request(method, f"http://gridctl{path}", content=body)
                assert (answer.is_client_error, answer.json()["code"]) == (True, "bad-request"), path


@pytest.mark.parametrize("who", ["operator", "node"])
def test_the_agent_refuses_them(fleet: SwapFleet, who: str) -> None:
    agent = fleet.agents["n1"]
    context = identity.client_context(agent.home / "trust" if who == "node" else fleet.trust_of(who))
    tried = [route for route in routes(api.Service(MagicMock())) if "/slurm/" not in route[1]]
    tried.remove(("POST", "/v1/fabric/sink"))  # it takes any bytes
    assert len(tried) > 5
    with closing(httpx.Client(verify=context, timeout=60, trust_env=False)) as client:
        for method, path in tried:
            for body in NOT_JSON:
                answer = client.request(method, agent.url + path, content=body)
                assert answer.is_client_error, (path, answer.text)


def test_broken_http_leaves_no_traceback_in_a_log(fleet: SwapFleet) -> None:
    def to_controller() -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(str(fleet.home.socket))
        return connection

    def to_agent() -> socket.socket:
        context, url = identity.client_context(fleet.trust_of("operator")), httpx.URL(agent.url)
        return context.wrap_socket(socket.create_connection((url.host, url.port)), server_hostname=url.host)

    client, agent = fleet.controller(), fleet.agents["n1"]
    for connect, path in ((to_controller, "/v1/evidence"), (to_agent, "/v1/lease")):
        head = f"POST {path} HTTP/1.1\r\nHost: x\r\n".encode()
        with connect() as connection:
            connection.sendall(head + b"Content-Length: 99\r\n\r\n{")  # and hangs up
        for rest in (
            b"Content-Encoding: gzip\r\nContent-Length: 4\r\n\r\nabcd",
            b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
            b"X: " + b"a" * 9000 + b"\r\n\r\n",
        ):
            with connect() as connection:
                connection.settimeout(60)
                connection.sendall(head + rest)
                assert connection.recv(64).split()[1].startswith(b"4")
    assert client.health()["pid"]
    assert agent.client().status()
    assert "Traceback" not in agent.log + fleet.home.log.read_text()
