"""Jobs without a shared folder: the connections between a host and its guests, and a bucket."""

import contextlib
import itertools
import random
from types import SimpleNamespace

from gridctl.common import folder_log
from gridctl.launch.hosting import bucket, channel, host, meeting, mirror
from support.simulation.clock import CLOCK, THREADING, Event, Process, Thread
from support.simulation.machine import LOG, RANKS, RUNNERS, Machine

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


def _replace_network(machines: dict[str, Machine]) -> None:
    listeners = {}
    ports = itertools.count(30000)

    def bind(port: int, **_):
        bound = contextlib.ExitStack()
        bound.port = port or next(ports)
        return bound

    def listen(bound, identity, serve):
        place = CLOCK.process.machine.name, bound.port
        listeners[place] = CLOCK.process, identity, serve
        return SimpleNamespace(port=bound.port, close=lambda: listeners.pop(place, None))

    def answer(serve, end: _Connection) -> None:
        with contextlib.suppress(OSError), contextlib.closing(end):
            serve(channel.Channel(end))

    def connect(name: str, port: int) -> channel.Channel:
        if not _gets_answers(CLOCK.process.machine, machines[name]):
            CLOCK.sleep(channel.TIMEOUT_S)
            raise TimeoutError("timed out")
        process, identity, serve = listeners.get((name, port), (None, None, None))
        if process is None or process.status is not None:
            raise ConnectionRefusedError("Connection refused")
        own = _Connection(CLOCK.process, channel.TIMEOUT_S, identity.certificate)
        own.peer = _Connection(process, channel._IDLE_S, b"")
        own.peer.peer = own
        Thread(answer, [serve, own.peer], process).start()
        return channel.Channel(own)

    host.address = SimpleNamespace(bound_everywhere=bind, is_private=lambda _: True)
    host.Identity = lambda: SimpleNamespace(certificate=random.randbytes(16))
    host.Listener = listen
    channel.Channel.to = connect


class Bucket:
    """obstore's store in memory, behind a network that may fail before a request arrives, or after."""

    def __init__(self) -> None:
        from obstore.store import MemoryStore

        self.stalls = 0  #: how many faults keep it from answering
        self._store = MemoryStore()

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


def install(machines: dict[str, Machine], keeper: str) -> Bucket | None:
    """Change the product's modules for good, and return the job's bucket if it has one."""
    _replace_network(machines)
    for module in (host, meeting, mirror):
        module.threading = THREADING
    for module in (bucket, mirror):
        module.say = lambda *lines: [LOG.note(f"says: {line}") for line in lines]
    if keeper != BUCKET:
        return None
    import obstore.store

    store = Bucket()
    obstore.store.from_url = lambda *_, **__: store
    folder_log.ThreadPoolExecutor = _in_turn
    return store
