"""Send requests with state to another agent: in a lane, and on whichever of its paths is healthy."""

import contextlib
import http.client
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from gridagent.common import identity
from gridagent.common.lanes.marks import LANE_HEADER, end_on_silence, mark
from gridagent.common.lanes.pacing import Flow
from gridagent.common.lanes.routes import Routes
from gridagent.common.network.paths import NetworkPath, connect, paths_between
from gridagent.wire import Holder, Refusal

RESPONSE_BYTES_MAX = 256 << 20
#: A request that can go another way is given up after this much silence of the peer's kernel.
SILENCE_S = 2
_CONNECT_S, _ASK_AGAIN_S = 3.0, 60.0
#: What the kernel has already taken cannot be paced.
_UNSENT_BYTES_MAX = 128 << 10
_FAILURES = (OSError, http.client.HTTPException, identity.IdentityError)


class Request(NamedTuple):
    """It must be safe to repeat. `body` is called for each attempt, and yields `body_bytes`."""

    method: str
    target: str
    body_bytes: int = 0
    body: Callable[[], Iterable[memoryview]] = tuple


class _Status(msgspec.Struct):
    addresses: list[str] = []


_STATUS = Request("GET", "/v1/status")


class PeerClient:
    """Blocking, and thread-safe. `timeout_s` limits each wait for the peer.

    Raises `ConnectionError` if no path brings a response; for a refusal, `FileNotFoundError` or `OSError`.
    """

    def __init__(self, routes: Routes, holder: Holder, trust: Path, timeout_s: float, flow: Flow) -> None:
        url = urlsplit(holder.url)
        self._node, self._host, self._port = holder.node, url.hostname or "", url.port or 443
        self._own, self._route = routes.addresses, routes.to(holder.node, self._host)
        self._trust, self._tls = trust, identity.client_context(trust)
        self._timeout_s, self._flow = timeout_s, flow

    def paths(self) -> list[NetworkPath]:
        """Return the paths to the peer, which is asked for its addresses now and then."""
        route = self._route
        if len(self._own) > 1 and time.monotonic() >= route.ask_at_s:
            further = msgspec.json.decode(self._on_any_path(_STATUS), type=_Status).addresses[1:]
            route.paths = paths_between(self._own, [self._host, *further])
            route.ask_at_s = time.monotonic() + _ASK_AGAIN_S
        return route.paths

    def send(self, request: Request) -> bytes:
        """Return the response's body."""
        if len(self.paths()) > 1:
            for path in self._route.due_for_retry():
                threading.Thread(target=self._retry, args=(path,), daemon=True).start()
        return self._on_any_path(request)

    def close(self) -> None:
        """End the connections that wait for further requests. This class has none."""

    def _retry(self, path: NetworkPath) -> None:
        with contextlib.suppress(*_FAILURES):
            self._connect(path).close()
            self._route.worked(path, {})

    def _on_any_path(self, request: Request) -> bytes:
        route, failures = self._route, dict[NetworkPath, str]()
        while len(failures) < len(route.paths):
            with route.take(failures) as (path, has_another):
                try:
                    status, content = self._on_path(path, request, has_another)
                except _FAILURES as error:
                    failures[path] = str(error) or type(error).__name__
                    route.failed(path)
                    continue
            route.worked(path, failures)
            if status == 200:
                return content
            raise _refusal(status, content)
        raise ConnectionError(f"no response: {'; '.join(dict.fromkeys(failures.values()))}")

    def _on_path(self, path: NetworkPath, request: Request, has_another: bool) -> tuple[int, bytes]:
        sock = self._connect(path)
        if self._flow.lane != "background":
            return self._exchange(sock, request, has_another)
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _UNSENT_BYTES_MAX)
            return self._exchange(sock, request, impatient=True)
        except OSError as error:
            if isinstance(error, TimeoutError) and error.errno is None:  # packets arrive; the agent hangs
                raise
        sock = self._connect(path)
        self._flow.promote("starved")  # the path works, so a queue may be serving only the other lanes
        return self._exchange(sock, request, has_another)

    def _connect(self, path: NetworkPath) -> ssl.SSLSocket:
        """Return a connection to the authenticated peer. No handshake goes in the background lane."""
        if path.remote == self._host:  # it may be a name, or on a network other than our first
            plain = socket.create_connection((self._host, self._port), _CONNECT_S)
        else:
            plain = connect(path, self._port, _CONNECT_S)
        with plain, contextlib.ExitStack() as on_error:
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            mark(plain, "urgent" if self._flow.lane == "urgent" else "replication")
            sock = on_error.enter_context(self._tls.wrap_socket(plain, server_hostname=self._host))
            identity.peer_of(sock, self._trust, node=self._node)
            on_error.pop_all()
        return sock

    def _exchange(self, sock: socket.socket, request: Request, impatient: bool) -> tuple[int, bytes]:
        with sock:
            return self._ask(sock, request, impatient)

    def _ask(self, sock: socket.socket, request: Request, impatient: bool) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection(self._host, self._port)
        connection.sock, lane = sock, self._flow.lane
        sock.settimeout(self._timeout_s)
        mark(sock, lane)
        if impatient:
            end_on_silence(sock, SILENCE_S)
        headers = {LANE_HEADER: lane, "Content-Length": str(request.body_bytes)}
        connection.request(request.method, request.target, self._flow.slices(sock, request.body()), headers)
        with connection.getresponse() as response:
            content = response.read(RESPONSE_BYTES_MAX)
            if response.length:
                raise ConnectionError("the response was cut off")
            return response.status, content


class StandingClient(PeerClient):
    """Keeps its connections, since a handshake costs more than a small request. For one thread."""

    def __init__(self, routes: Routes, holder: Holder, trust: Path, timeout_s: float, flow: Flow) -> None:
        super().__init__(routes, holder, trust, timeout_s, flow)
        self._idle: dict[NetworkPath, ssl.SSLSocket] = {}

    def close(self) -> None:
        while self._idle:
            self._idle.popitem()[1].close()

    def _on_path(self, path: NetworkPath, request: Request, has_another: bool) -> tuple[int, bytes]:
        with contextlib.ExitStack() as on_error:
            sock = on_error.enter_context(self._take_idle(path) or self._connect(path))
            identity.peer_of(sock, self._trust, node=self._node)  # it may have been revoked since
            status, content = self._ask(sock, request, has_another)
            if status == 200 and sock.fileno() >= 0:
                self._idle[path] = sock
                on_error.pop_all()
        return status, content

    def _take_idle(self, path: NetworkPath) -> ssl.SSLSocket | None:
        if (sock := self._idle.pop(path, None)) is None:
            return None
        incoming = select.poll()
        incoming.register(sock, select.POLLIN)
        if incoming.poll(0):  # the peer has closed it
            sock.close()
            return None
        return sock


def _refusal(status: int, content: bytes) -> OSError:
    try:
        text = msgspec.json.decode(content, type=Refusal).text
    except msgspec.MsgspecError:
        return ConnectionError(f"an unreadable response with status {status}")
    return (FileNotFoundError if status == 404 else OSError)(text)
