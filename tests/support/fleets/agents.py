"""Real agents for tests: processes with their own home, certificate and loopback address."""

import base64
import contextlib
import http.client
import json
import os
import queue
import random
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common import identity
from gridagent.wire import NodeStatus, OpRequest, OpStatus, Refusal
from gridctl.trust.authority import Authority
from support.fleets.forkserver import DEADLINE_S, PROGRAMS, Process, shared

#: The usual deadline only ends a test that is stuck. It is stretched at most so much for other tests' load.
_STRETCH_MAX = 3.0
_CLAIMS_MAX = 64
_claims: list[socket.socket] = []


def _stretch() -> float:
    """Return how much longer than usual work takes now. A test alone keeps two processes a core busy."""
    return min(_STRETCH_MAX, max(1.0, os.getloadavg()[0] / (2 * len(os.sched_getaffinity(0)))))


def wait_for(what: str, poll: Callable[[], Any], deadline_s: float | None = None) -> Any:
    """Poll until the result is true, and return it. A deadline that is given holds under any load."""
    first_s = time.monotonic()
    limit_s = DEADLINE_S if deadline_s is None else deadline_s
    while (began_s := time.monotonic()) < first_s + limit_s:
        if deadline_s is None:
            limit_s = max(limit_s, DEADLINE_S * _stretch())
        with contextlib.suppress(OSError, http.client.HTTPException):
            if found := poll():
                return found
        # What has taken seconds need not be asked about fifty times a second.
        time.sleep(max(pause_s(began_s), min(0.1, (began_s - first_s) / 20)))
    raise AssertionError(f"not within {limit_s:.0f} s: {what}")


def pause_s(began_s: float) -> float:
    """Return the sleep after a poll that began at `began_s`, so that polling takes about 20% of the time."""
    return min(max(0.02, 4 * (time.monotonic() - began_s)), 1.0)


def free_port() -> int:
    """Return a free port outside the ephemeral range, for a server that binds it later.

    No process of the tests gets it a second time, as long as it is among this one's latest.
    """
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    while True:
        port = random.SystemRandom().randrange(10_000, lowest)  # a test may have seeded `random`
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0gridctl-tests-port-{port}")
            with socket.socket() as probe:
                probe.bind(("", port))  # as slurmd will; a server on any loopback address is in its way
        except OSError:
            claim.close()
            continue
        _claims.append(claim)
        if len(_claims) > _CLAIMS_MAX:
            _claims.pop(0).close()
        return port


class Refused(Exception):
    def __init__(self, status: int, refusal: Refusal) -> None:
        super().__init__(f"{status} {refusal.code}: {refusal.text}")
        self.code = refusal.code
        self.text = refusal.text
        self.held_by = refusal.held_by


class Client:
    """Calls an agent with the identity of one trust folder."""

    def __init__(self, url: str, trust: Path | None, ca: Path | None = None) -> None:
        host, _, port = url.removeprefix("https://").rpartition(":")
        if trust:
            self.context = identity.client_context(trust)
        else:
            self.context = ssl.create_default_context(cafile=ca)
        self.host, self.port = host, int(port)

    def request(self, method: str, path: str, body: bytes = b"", timeout_s: float = DEADLINE_S) -> bytes:
        with contextlib.closing(self._connection(timeout_s)) as connection:
            return _exchange(connection, method, path, body)

    def _connection(self, timeout_s: float = DEADLINE_S) -> http.client.HTTPSConnection:
        return http.client.HTTPSConnection(self.host, self.port, context=self.context, timeout=timeout_s)

    def get(self, path: str) -> Any:
        return json.loads(self.request("GET", path))

    def post(self, path: str, body: Any, timeout_s: float = DEADLINE_S) -> Any:
        return json.loads(self.request("POST", path, msgspec.json.encode(body), timeout_s))

    def status(self) -> NodeStatus:
        return msgspec.json.decode(self.request("GET", "/v1/status"), type=NodeStatus)

    def lease(self, holder: str = "ctl", fence: int = 1, ttl_s: float = 60.0) -> Any:
        return self.post("/v1/lease", {"holder": holder, "fence": fence, "ttl_s": ttl_s})

    def op(
        self,
        kind: str,
        args: dict[str, Any] | None = None,
        *,
        id: str = "",  # noqa: A002 - the field's name
        run: str = "run-1",
        holder: str = "ctl",
        fence: int = 1,
        job: str = "",
        deadline_s: float = 30.0,
    ) -> OpStatus:
        request = OpRequest(
            id=id or uuid.uuid4().hex,
            run=run,
            fence=fence,
            holder=holder,
            who="tester",
            kind=kind,
            job=job,
            args=args or {},
            deadline_s=deadline_s,
        )
        return msgspec.convert(self.post("/v1/ops", request, deadline_s + DEADLINE_S), OpStatus)

    @contextlib.contextmanager
    def stream(self, after: int) -> Iterator[Iterator[dict[str, Any]]]:
        """Records above `after`, one by one."""
        with contextlib.closing(self._connection()) as connection:
            connection.request("GET", f"/v1/stream?after={after}")
            answer = connection.getresponse()
            assert answer.status == 200, answer.read()
            yield (json.loads(line) for line in iter(answer.readline, b""))


class PollingClient(Client):
    """Keeps a connection open for the status: a TLS handshake costs far more than the answer."""

    def __init__(self, url: str, trust: Path) -> None:
        super().__init__(url, trust)
        self._lock = threading.Lock()
        self._kept = self._connection()
        weakref.finalize(self, self._kept.close)

    def status(self) -> NodeStatus:
        with self._lock:
            try:
                return msgspec.json.decode(_exchange(self._kept, "GET", "/v1/status"), type=NodeStatus)
            except (OSError, http.client.HTTPException):  # the agent may have closed it
                self._kept.close()
        return super().status()


def _exchange(connection: http.client.HTTPConnection, method: str, path: str, body: bytes = b"") -> bytes:
    connection.request(method, path, body)
    answer = connection.getresponse()
    content = answer.read()
    if answer.status >= 400:
        raise Refused(answer.status, msgspec.json.decode(content, type=Refusal))
    return content


class Agent:
    """One `gridagent serve` process and its home."""

    def __init__(self, fleet: "Fleet", name: str, address: str, config: str) -> None:
        self.fleet, self.name, self.address = fleet, name, address
        self.home = fleet.root / name
        self.trust = self.home / "trust"
        fleet.authority.write_identity(self.trust, "node", name, [address])
        (self.home / "agent.toml").write_text(f'node = "{name}"\nlisten = "{address}:0"\n{config}')
        self.process: Process | None = None
        self.within: list[str] = []  #: the command that enters its network namespace
        self.env: dict[str, str] = {}
        self.clients: dict[tuple[str, Path, int], Client] = {}

    @property
    def log(self) -> str:
        return (self.home / "agent.log").read_text()

    @property
    def url(self) -> str:
        return (self.home / "url").read_text()

    def start(self, *options: str, execute: bool = False) -> "Agent":
        """Start it and wait until it serves. `execute`: use a new interpreter, not the fork server."""
        path = self.home / "agent.log"
        command = ["serve", "--home", str(self.home), *options]
        if execute or self.within:
            with path.open("ab") as log:
                argv = [*self.within, sys.executable, "-m", "gridagent", *command]
                self.process = subprocess.Popen(argv, stdout=log, stderr=log)
        else:
            streams = (os.devnull, str(path), str(path))
            self.process = shared(PROGRAMS).fork("gridagent", command, os.environ | self.env, streams)
        wait_for(f"{self.name} serves", self._serves)
        return self

    def _serves(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, self.log
        return (self.home / "url").exists() and bool(self.client().status())

    def client(self, who: str = "operator") -> Client:
        url, trust = self.url, self.fleet.trust_of(who)
        key = url, trust, trust.stat().st_mtime_ns  # a renewal replaces files in the folder
        if key not in self.clients:
            self.clients[key] = PollingClient(url, trust)
        return self.clients[key]

    def end(self, number: int = signal.SIGTERM) -> int:
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(DEADLINE_S)


class SessionPeer:
    """A process that speaks a session's side (session_peer.py)."""

    def __init__(self, agent: Agent, **hello: Any) -> None:
        self.session = hello.setdefault("session", uuid.uuid4().hex[:12])
        hello.setdefault("role", "rank")
        file = agent.home / f"hello-{self.session}.json"
        file.write_text(json.dumps(hello))
        script = Path(__file__).with_name("session_peer.py")
        self.process = subprocess.Popen(
            [sys.executable, str(script), str(agent.home / "agent.sock"), str(file)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.events: queue.Queue[dict[str, Any]] = queue.Queue()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.events.put(json.loads(line))

    def order(self, **order: Any) -> None:
        assert self.process.stdin is not None
        print(json.dumps(order), file=self.process.stdin, flush=True)

    def send(self, kind: str, /, **fields: Any) -> None:
        self.order(send={"type": kind, **fields})

    def event(self, name: str, **expected: Any) -> dict[str, Any]:
        """The next event of this name and content; others before it are dropped."""
        while True:
            event = self.events.get(timeout=DEADLINE_S)
            if event["event"] == name and all(event[key] == value for key, value in expected.items()):
                return event

    def end(self) -> None:
        self.process.kill()
        self.process.wait(DEADLINE_S)
        self._reader.join(DEADLINE_S)  # it reads to the end before the pipe is closed under it
        for pipe in (self.process.stdin, self.process.stdout):
            with contextlib.suppress(OSError):
                if pipe:
                    pipe.close()


class Fleet:
    """Agents and sessions of one test. Everything ends with `close`."""

    def __init__(self) -> None:
        self.root = Path(tempfile.mkdtemp(prefix="g"))
        self.authority = Authority.ephemeral(self.root / "trust", "testfleet")
        self.agents: dict[str, Agent] = {}
        self.peers: list[SessionPeer] = []

    def trust_of(self, who: str) -> Path:
        """The trust folder of "operator", "viewer" or a node's name."""
        if who == "operator":
            return self.authority.trust_dir
        if who in self.agents:
            return self.agents[who].trust
        folder = self.root / f"trust-{who}"
        if not folder.exists():
            self.authority.write_identity(folder, who, f"{who}-1")
        return folder

    def agent(self, name: str = "n1", config: str = "") -> Agent:
        """Prepares an agent; the caller starts it."""
        agent = Agent(self, name, f"127.0.0.{len(self.agents) + 11}", config)
        self.agents[name] = agent
        return agent

    def peer(self, agent: Agent, **hello: Any) -> SessionPeer:
        """A session at `agent`, once the agent knows it."""
        peer = SessionPeer(agent, **hello)
        self.peers.append(peer)
        wait_for("the session is known", lambda: self.known(agent, peer.session))
        return peer

    def known(self, agent: Agent, session: str) -> Any:
        """RankStatus or SpareStatus of a connected session, else None."""
        status = agent.client().status()
        found = [s for s in (*status.ranks, *status.spares) if s.session == session and s.connected]
        return found[0] if found else None

    def close(self) -> None:
        for peer in self.peers:
            peer.end()
        for agent in self.agents.values():
            agent.clients.clear()
            if agent.process:
                agent.process.kill()
                agent.process.wait(DEADLINE_S)
            for pid in _spares_of(agent.home):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        shutil.rmtree(self.root, ignore_errors=True)


def _spares_of(home: Path) -> Iterator[int]:
    """Processes that an agent of this home has parked."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            words = (process / "cmdline").read_bytes().split(b"\0")
            if words[2:6] == [b"gridagent", b"park", b"--home", os.fsencode(home)]:
                yield int(process.name)


@contextlib.contextmanager
def fleet() -> Iterator[Fleet]:
    """A fleet without agents yet."""
    made = Fleet()
    try:
        yield made
    finally:
        made.close()


KEY = base64.b64encode(b"k" * 32).decode()


@pytest.fixture
def world() -> Iterator[Fleet]:
    with fleet() as made:
        yield made


def member(agent: Agent, peer: SessionPeer, role: str, rank: int) -> dict[str, Any]:
    return {"role": role, "rank": rank, "node": agent.name, "url": agent.url, "session": peer.session}


def meeting(world: Fleet) -> tuple[Agent, Agent, SessionPeer, SessionPeer, dict[str, Any]]:
    """Set up a handover with the source on n1 and the coordinator on n2."""
    first, second = world.agent("n1").start(), world.agent("n2").start()
    source = world.peer(first, job="j", rank=1, world_size=2)
    chair = world.peer(second, job="j", rank=0, world_size=2)
    members = [member(first, source, "source", 1), member(second, chair, "survivor", 0)]
    opened = {"handover": "h1", "job": "j", "epoch_from": 0, "epoch_to": 1, "members": members}
    store = {"store_host": "127.0.0.1", "store_port": 1, "nonce": "n"}
    joined = {**opened, "me": members[0], "chair": members[1], "store": store}
    for agent, session, kind, args in (
        (second, chair, "handover.open", opened),
        (first, source, "handover.join", joined),
    ):
        agent.client().lease()
        assert agent.client().op(kind, {"session": session.session, **args}, job="j").state == "done"
    request = {"handover": "h1", "role": "source", "rank": 1, "purpose": "star", "to_session": chair.session}
    return first, second, source, chair, {**request, "public_key": KEY}


class Background:
    """An operation that is waited for in a thread."""

    def __init__(self, client: Client, kind: str, args: dict[str, Any], **fields: Any) -> None:
        self.result: OpStatus | Exception | None = None
        self._thread = threading.Thread(target=self._call, args=(client, kind, args, fields))
        self._thread.start()

    def _call(self, client: Client, kind: str, args: dict[str, Any], fields: dict[str, Any]) -> None:
        try:
            self.result = client.op(kind, args, **fields)
        except Exception as error:
            self.result = error

    def end(self) -> Any:
        self._thread.join(DEADLINE_S)
        assert not self._thread.is_alive()
        return self.result


def connections(one: Agent, other: Agent) -> set[str]:
    """Return the local addresses of the TCP connections from one agent to another, from /proc."""
    assert one.process is not None
    folder = Path(f"/proc/{one.process.pid}")
    own = {os.path.realpath(path).rpartition("/")[2] for path in (folder / "fd").iterdir()}
    rows = [line.split() for line in (folder / "net" / "tcp").read_text().splitlines()[1:]]
    port = f":{int(other.url.rpartition(':')[2]):04X}"
    return {
        row[1] for row in rows if row[2].endswith(port) and row[3] == "01" and f"socket:[{row[9]}]" in own
    }
