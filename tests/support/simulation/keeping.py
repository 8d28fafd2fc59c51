"""Jobs without a shared folder: the connections between a host and its guests, and a bucket."""

import contextlib
import itertools
import random
from types import SimpleNamespace

from gridctl.common import folder_log
from gridctl.launch.hosting import channel
from support.simulation.clock import CLOCK, Event, Process, Thread
from support.simulation.machine import RANKS, RUNNERS, Machine

#: Who keeps a job's folder.
FOLDER, NODE, BUCKET = "folder", "node", "bucket"
URL = "s3://simulated/job"
_REQUEST_S = 0.02
_RETRANSMIT_S = 0.5


class _Connection:
    """One end of a TCP connection, with as much of `ssl.SSLSocket` as `Channel` uses."""

    def __init__(self, process: Process, timeout_s: float, certificate: bytes) -> None:
        self.process = process
        self.peer = self
        self._timeout_s = timeout_s
        self._certificate = certificate
        self._is_closed = False
        self._unread = b""
        self._has_news = Event()

    def getpeercert(self, **_) -> bytes:
        return self._certificate

    def getsockname(self) -> tuple[str]:
        return (self.process.machine.name,)

    def getpeername(self) -> tuple[str]:
        return self.peer.getsockname()

    def sendall(self, data: bytes) -> None:
        self.peer._unread += data
        self.peer._has_news.set()

    def recv(self, size_bytes: int) -> bytes:
        until_s = CLOCK.monotonic_s() + self._timeout_s
        peer = self.peer
        while (left_s := until_s - CLOCK.monotonic_s()) > 0:
            is_reached = _gets_answers(self.process.machine, peer.process.machine)
            if is_reached and (self._unread or peer._is_closed or peer.process.status is not None):
                data = self._unread[:size_bytes]
                self._unread = self._unread[size_bytes:]
                return data
            self._has_news.clear()
            self._has_news.wait(min(left_s, _RETRANSMIT_S))
        raise TimeoutError("timed out")

    def close(self) -> None:
        self._is_closed = True
        self.peer._has_news.set()


def _gets_answers(own: Machine, other: Machine) -> bool:
    """The network closes the connections of a lost machine, unless that is silent."""
    return own.reaches(other, RUNNERS) if other.is_on else not other.is_silent


class Peers:
    """The network between hosts and guests, as `hosting.peers.Peers`."""

    def __init__(self, machines: dict[str, Machine]) -> None:
        self._machines = machines
        self._listeners = {}
        self._ports = itertools.count(30000)

    def bind(self, port: int, **_):
        bound = contextlib.ExitStack()
        bound.port = port or next(self._ports)
        return bound

    def new_identity(self) -> SimpleNamespace:
        return SimpleNamespace(certificate=random.randbytes(16))

    def is_private(self, _peer: str) -> bool:
        return True

    def listen(self, bound, identity, serve) -> SimpleNamespace:
        place = CLOCK.process.machine.name, bound.port
        self._listeners[place] = CLOCK.process, identity, serve
        return SimpleNamespace(port=bound.port, close=lambda: self._listeners.pop(place, None))

    def connect(self, name: str, port: int) -> channel.Channel:
        if not _gets_answers(CLOCK.process.machine, self._machines[name]):
            CLOCK.sleep(channel.TIMEOUT_S)
            raise TimeoutError("timed out")
        process, identity, serve = self._listeners.get((name, port), (None, None, None))
        if process is None or process.status is not None:
            raise ConnectionRefusedError("Connection refused")
        own = _Connection(CLOCK.process, channel.TIMEOUT_S, identity.certificate)
        own.peer = _Connection(process, channel._IDLE_S, b"")
        own.peer.peer = own
        Thread(_answer, [serve, own.peer], process).start()
        return channel.Channel(own)


def _answer(serve, end: _Connection) -> None:
    with contextlib.suppress(OSError), contextlib.closing(end):
        serve(channel.Channel(end))


class Bucket:
    """obstore's store in memory, behind a network that may fail before a request arrives, or after."""

    def __init__(self) -> None:
        from obstore.store import MemoryStore

        self.stalls = 0  #: how many faults keep it from answering
        self._store = MemoryStore()

    def open_log(self, url: str, secret: str) -> folder_log.FolderLog:
        return folder_log.FolderLog(url, secret, store=self, pool=_in_turn, token_hex=CLOCK.token_hex)

    def __getattr__(self, name: str):
        def request(*args, **options):
            self._travel()
            answer = getattr(self._store, name)(*args, **options)
            answer = list(answer) if name == "list" else answer
            self._travel()
            return answer

        return request

    def _travel(self) -> None:
        until_s = CLOCK.monotonic_s() + folder_log._TIMEOUT_S
        CLOCK.sleep(_REQUEST_S)
        while self.stalls or RANKS in CLOCK.process.machine.cuts:
            if CLOCK.monotonic_s() > until_s:
                raise TimeoutError("the bucket does not answer")
            CLOCK.sleep(_RETRANSMIT_S)


def _in_turn(*_):
    return contextlib.nullcontext(SimpleNamespace(map=lambda work, items: list(map(work, items))))
