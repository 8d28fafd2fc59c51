"""A controller that only sends notifications, and receivers that accept, refuse or never finish."""

import asyncio
import contextlib
import json
import ssl
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from gridagent.common import journal
from gridagent.common.clock import SYSTEM_CLOCK
from gridctl.control.incidents.notifier import Notifier
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy
from gridctl.model.records import parse
from gridctl.model.security.tenants import Tenants
from support.fleets.agents import free_port

PATIENCE_S = 60.0


class NotifierHarness:
    """A controller's home and journal, without its nodes."""

    def __init__(self, home: Path, config: str, clock=SYSTEM_CLOCK) -> None:
        self.clock = clock
        self.home = Home.at(home)
        self.home.notify_file.write_text(config)
        self.state = JournalState(self.home, "test", clock=clock)
        self.nodes: dict[str, Node] = {}
        self.read_only = self.config_error = ""
        self.files = self
        self.policy = Policy()
        self.tenancy = SimpleNamespace(tenants=Tenants())
        self.notifier = Notifier(self, self.tenancy)

    def incident(self, state: str = "open", title: str = "ecc on n1", **more: Any) -> None:
        about = {"incident": "i-1", "kind": "ecc", "node": "n1", "job": "llm"}
        self.state.write(parse("incident", {**about, "state": state, "title": title, **more}))

    def finding(self, severity: str) -> None:
        details = {
            "type": "finding",
            "device": "gpu:1",
            "kind": "ecc",
            "severity": severity,
            "why": ["Xid 48"],
        }
        self.state.write(parse("finding", {"incident": "i-1", "node": "n1", **details}))

    async def until(self, done: Callable[[], bool]) -> None:
        """Tick the notifier until `done` returns true."""
        end_s = time.monotonic() + PATIENCE_S
        while not done():
            assert time.monotonic() < end_s, (self.notifier.retries, self.deliveries())
            await self.notifier.tick()
            await asyncio.sleep(0.02)

    def deliveries(self) -> list[tuple[str, str, str]]:
        records = journal.read(self.home.journal)
        return [(r.data["receiver"], r.data["event"], r.data["state"]) for r in records if r.kind == "notice"]

    async def close(self) -> None:
        await self.notifier.close()
        self.state.close()


class Web:
    """A server that records requests, after first replying with the statuses in `answers`."""

    def __init__(self) -> None:
        self.received: list[tuple[str, Any, dict[str, str], bytes]] = []
        self.answers: list[int] = []
        self.port = free_port()
        self._runner: web.AppRunner | None = None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def _take(self, request: web.Request) -> web.Response:
        status = self.answers.pop(0) if self.answers else 202
        body = await request.read()
        if status < 300:
            self.received.append((request.path, json.loads(body), dict(request.headers), body))
        return web.Response(status=status, text="\x1b[31mno", headers={"Retry-After": "0"})

    async def start(self, context: ssl.SSLContext | None = None) -> None:
        app = web.Application()
        app.router.add_post("/{path:.*}", self._take)
        self._runner = web.AppRunner(app)
        await self._runner.setup()
        await web.TCPSite(self._runner, "127.0.0.1", self.port, ssl_context=context).start()

    async def stop(self) -> None:
        if self._runner:
            await self._runner.cleanup()


@contextlib.asynccontextmanager
async def served(context: ssl.SSLContext | None = None) -> AsyncIterator[Web]:
    server = Web()
    await server.start(context)
    try:
        yield server
    finally:
        await server.stop()


def config(*receivers: str, route: str = "") -> str:
    names = json.dumps([f"to{number}" for number in range(len(receivers))])
    parts = [f'[[receiver]]\nname = "to{number}"\n{text}\n' for number, text in enumerate(receivers)]
    return "\n".join([*parts, f'[[route]]\nname = "all"\nreceivers = {names}\n{route}'])


async def trickles(writer: asyncio.StreamWriter, first: bytes) -> None:
    """Send an endless response, one byte at a time."""
    with contextlib.suppress(OSError):
        writer.write(first)
        while True:
            writer.write(b"2")
            await writer.drain()
            await asyncio.sleep(0.05)


async def floods(writer: asyncio.StreamWriter, first: bytes) -> None:
    """Send an endless response as fast as the client reads."""
    with contextlib.suppress(OSError):
        writer.write(first)
        while True:
            writer.write(b"x" * 65536)
            await writer.drain()


Misbehaviour = Callable[[asyncio.StreamWriter, bytes], Coroutine[Any, Any, None]]


@contextlib.asynccontextmanager
async def misbehaving_server(how: Misbehaviour, first: bytes) -> AsyncIterator[int]:
    """Yield the port of a server that treats every connection with `how`."""
    busy: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    def begin(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        busy[asyncio.create_task(how(writer, first))] = writer

    server = await asyncio.start_server(begin, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for task, writer in busy.items():
            task.cancel()
            writer.transport.abort()
        await asyncio.gather(*busy, return_exceptions=True)
        for writer in busy.values():
            with contextlib.suppress(OSError):
                await writer.wait_closed()
