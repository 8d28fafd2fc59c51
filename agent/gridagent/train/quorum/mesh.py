"""Encrypted links between the ranks of a job, which need no store and no rank 0.

A rank is linked to the other ranks of its replica, and to the ranks with its shard in the other replicas. It
dials each for what it sends, and dials again when a link breaks. Only a caller whose public key is in the
table of peers is heard; changes to the table spread over the links.
"""

import contextlib
import os
import queue
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from gridagent.common.host.open_files import BACKLOG, make_room
from gridagent.common.lanes.marks import mark
from gridagent.common.local.agent_link import LIVENESS_SOCKETS
from gridagent.train.collectives.inner import node_address
from gridagent.train.quorum.messages import Message
from gridagent.train.transport.encrypted import ChannelError, EncryptedSocket, KeyPair
from gridagent.wire.quorum import Peer, Ticket

_FRAME_BYTES = 1 << 20
_KEY_BYTES, _NONCE_BYTES = 32, 16
_REDIAL_S = 0.1
#: A link with a longer queue is broken, so that a slow receiver cannot fill the sender's memory.
_QUEUED_MAX = 64
#: A replica ends when a link inside it breaks, so those get more time.
_SIBLING_TIMEOUT_S = 60.0
_STRANGERS_MAX = 16
#: After this long a caller is left to its timeout, and asks another rank: this one's device may hang.
_ANSWER_S = 60.0


class _Table(msgspec.Struct, tag=True):
    peers: list[Peer]


class _Ping(msgspec.Struct, tag=True):
    finished: bool
    steps_done: int = 0


class _Letter(msgspec.Struct, tag=True):
    content: bytes


class _Call(msgspec.Struct, tag=True):
    service: str
    step: int


_DECODER = msgspec.msgpack.Decoder(_Table | _Ping | _Letter | _Call | Message)


class MeshListener(Protocol):
    """Told what happens on the links to other replicas, from their threads. See `Agreement`."""

    def received(self, replica: int, message: Message) -> None: ...

    def heard(self, replica: int) -> None: ...

    def connected(self, replica: int) -> None: ...

    def disconnected(self, replica: int) -> None: ...


class Mesh:
    """One rank's links. It listens from its creation, and talks from `start`."""

    def __init__(self, rank: int, pair: KeyPair, timeout_s: float) -> None:
        self.rank, self._pair, self._timeout_s = rank, pair, timeout_s
        family = socket.AF_INET6 if ":" in node_address() else socket.AF_INET
        self._server = socket.create_server((node_address(), 0), family=family, backlog=BACKLOG)
        LIVENESS_SOCKETS.add(self._server)
        host, port = self._server.getsockname()[:2]
        self.own = Peer(rank=rank, key=pair.public.hex(), host=host, port=port)
        self.listener: MeshListener | None = None
        self.lost: set[int] = set()  #: ranks whose link broke before they had finished
        self.services: dict[str, Callable[[int], bytes]] = {}  #: they answer `call`
        self.look_up: Callable[[], list[Peer]] = list  #: asked when a stranger calls
        self._changed = threading.Condition()
        self._incoming: dict[int, EncryptedSocket] = {}
        self._outgoing: dict[int, tuple[EncryptedSocket, queue.SimpleQueue[Any]]] = {}
        self._letters: dict[int, queue.SimpleQueue[bytes | None]] = {}
        self.steps_done = self.steps_offered = 0  #: of the job's, by this rank; the training thread sets them
        self._steps_done_by: dict[int, int] = {}
        self._finished: set[int] = set()
        self._closed = threading.Event()

    def start(self, ticket: Ticket) -> None:
        """Connect to the job in the background."""
        self.own = replace(self.own, incarnation=ticket.peers[self.rank].incarnation)
        self.ticket = replace(ticket, peers=[self.own if p.rank == self.rank else p for p in ticket.peers])
        width = ticket.ranks_per_replica
        self.replica, self.shard = divmod(self.rank, width)
        self.siblings = range(self.replica * width, (self.replica + 1) * width)  #: with this rank
        self.counterparts = range(self.shard, len(ticket.peers), width)  #: by replica
        self._letters = {r: queue.SimpleQueue() for r in {*self.siblings, *self.counterparts} - {self.rank}}
        make_room(3 * len(self._letters))
        self._greeting = threading.Semaphore(len(self._letters) + _STRANGERS_MAX)
        _spawn(self._accept)
        for rank in self._letters:
            _spawn(self._keep_sending, rank)

    def merge(self, peers: Iterable[Peer]) -> None:
        """Enter the peers that are newer than the table's, and pass them on."""
        with self._changed:
            table = list(self.ticket.peers)
            for peer in peers:
                known = table[peer.rank]
                if (peer.incarnation, peer.port) > (known.incarnation, known.port):
                    table[peer.rank] = peer
            if table != self.ticket.peers:
                self.ticket = replace(self.ticket, peers=table)
                self._changed.notify_all()
                for rank in self._letters:
                    self.send(rank, _Table(table))

    def is_connected(self, rank: int) -> bool:
        return rank in self._incoming

    def has_finished(self, replica: int) -> bool:
        """Whether its script has ended, and not before a step that another has reached."""
        rank = self.counterparts[replica]
        front = max(self.steps_done, self.steps_offered, *self._steps_done_by.values())
        return rank in self._finished and self._steps_done_by.get(rank, 0) >= front

    def is_outrun(self) -> bool:
        """Whether another rank has done more steps."""
        return max([0, *self._steps_done_by.values()]) > self.steps_done

    def wait_for(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Wait for a condition on the table or the links."""
        with self._changed:
            return bool(self._changed.wait_for(condition, timeout_s))

    def send(self, rank: int, message: object) -> None:
        """Queue a message. It is lost if there is no link."""
        if link := self._outgoing.get(rank):
            channel, queued = link
            queued.put(message)
            if queued.qsize() > _QUEUED_MAX:
                channel.close()

    def post(self, rank: int, value: object) -> None:
        """Send a value that `rank` will `take`. Raises `ChannelError`."""
        if not self.wait_for(lambda: rank in self._outgoing, _SIBLING_TIMEOUT_S):
            raise ChannelError(f"cannot reach rank {rank}")
        self.send(rank, _Letter(msgspec.msgpack.encode(value)))

    def take(self, rank: int, kind: Any) -> Any:
        """Wait for the next value that `rank` has posted. Raises `ChannelError` if its link has broken."""
        if (content := self._letters[rank].get()) is None:
            raise ChannelError(f"rank {rank} is gone")
        return msgspec.msgpack.decode(content, type=kind)

    def call(self, rank: int, service: str, step: int = 0) -> bytearray:
        """Return a service's answer, over a connection of its own; empty if there is none."""
        with contextlib.suppress(OSError, ChannelError):
            channel = self._dial(self.ticket.peers[rank], urgent=True)
            with contextlib.closing(channel):
                _write(channel, msgspec.msgpack.encode(_Call(service, step)))
                return _read(channel, lambda: None)
        return bytearray()

    def close(self, linger_s: float) -> None:
        """Wait until the connected peers have finished too, since they may need this one. Then hang up."""
        self._finished.add(self.rank)
        for rank in self._letters:
            self.send(rank, _Ping(True, self.steps_done))
        self.wait_for(lambda: self._finished.issuperset(self._incoming) or self.is_outrun(), linger_s)
        self.hang_up()

    def hang_up(self) -> None:
        """Close all links. Without `close`, the peers take this rank for dead."""
        self._closed.set()
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        with self._changed:
            for channel in [*self._incoming.values(), *(link[0] for link in self._outgoing.values())]:
                channel.close()

    # ---------------------------------------------------------------------------------------- sending

    def _patience_s(self, rank: int) -> float:
        return max(self._timeout_s, _SIBLING_TIMEOUT_S if rank in self.siblings else 0)

    def _secure(self, sock: socket.socket, peer: Peer, nonces: bytes, *, calls: bool) -> EncryptedSocket:
        """Both ends add a nonce, so no two connections share keys and none can be played back."""
        keys = self._pair.derive(bytes.fromhex(peer.key), self.ticket.run, f"quorum {nonces.hex()}")
        ours, theirs = keys if calls else reversed(keys)
        sock.settimeout(self._patience_s(peer.rank))
        return EncryptedSocket(sock, ours, theirs, self.ticket.run)

    def _dial(self, peer: Peer, *, urgent: bool = False) -> EncryptedSocket:
        if not peer.port:
            raise ChannelError(f"rank {peer.rank} has no address yet")
        with contextlib.ExitStack() as failing:
            sock = failing.enter_context(socket.create_connection((peer.host, peer.port), self._timeout_s))
            if urgent:
                mark(sock, "urgent")
            if option := getattr(socket, "TCP_USER_TIMEOUT", None):  # or TCP's back-off outlasts a partition
                sock.setsockopt(socket.IPPROTO_TCP, option, int(self._patience_s(peer.rank) * 1e3))
            nonce = os.urandom(_NONCE_BYTES)
            sock.sendall(self._pair.public + nonce)
            channel = self._secure(sock, peer, nonce + _exactly(sock, _NONCE_BYTES), calls=True)
            channel.receive()  # proves that the port still is that process's
            failing.pop_all()
        return channel

    def _keep_sending(self, rank: int) -> None:
        while not self._closed.is_set():
            peer = self.ticket.peers[rank]
            with contextlib.suppress(OSError, ChannelError), contextlib.closing(self._dial(peer)) as channel:
                self._send_queued(peer, channel)
            with self._changed:
                self._outgoing.pop(rank, None)
            self._closed.wait(_REDIAL_S)

    def _send_queued(self, peer: Peer, channel: EncryptedSocket) -> None:
        queued: queue.SimpleQueue[Any] = queue.SimpleQueue()
        with self._changed:
            queued.put(_Table(self.ticket.peers))
            self._outgoing[peer.rank] = (channel, queued)
            self._changed.notify_all()
        self._notify("connected", peer.rank)
        ping_s = 0.0
        while self.ticket.peers[peer.rank] == peer and not self._closed.is_set():
            if time.monotonic() >= ping_s:
                queued.put(_Ping(self.rank in self._finished, self.steps_done))
                ping_s = time.monotonic() + self._beat_s
            with contextlib.suppress(queue.Empty):
                _write(channel, msgspec.msgpack.encode(queued.get(timeout=self._beat_s)))

    @property
    def _beat_s(self) -> float:
        return min(1.0, self._timeout_s / 5)

    # -------------------------------------------------------------------------------------- receiving

    def _accept(self) -> None:
        while self._greeting.acquire() and not self._closed.is_set():
            try:
                _spawn(self._serve, self._server.accept()[0])
            except OSError:
                self._greeting.release()
                self._closed.wait(_REDIAL_S)

    def _serve(self, sock: socket.socket) -> None:
        with sock, contextlib.suppress(OSError, ChannelError, msgspec.MsgspecError):
            try:
                peer, channel = self._greet(sock)
                first = _DECODER.decode(_read(channel, lambda: None))  # proves who is calling
            finally:
                self._greeting.release()
            if isinstance(first, _Table):
                self.merge(first.peers)
                self._keep_receiving(peer, channel)
            elif isinstance(first, _Call) and first.service in self.services:
                mark(sock, "urgent")
                self._answer(channel, first)

    def _greet(self, sock: socket.socket) -> tuple[Peer, EncryptedSocket]:
        sock.settimeout(self._timeout_s)
        key, theirs = _exactly(sock, _KEY_BYTES).hex(), _exactly(sock, _NONCE_BYTES)
        if all(peer.key != key for peer in self.ticket.peers):
            self.merge(self.look_up())
        peer = next((p for p in self.ticket.peers if p.key == key and p.rank in self._letters), None)
        if peer is None:
            raise ChannelError("the caller is not of this job")
        sock.sendall(nonce := os.urandom(_NONCE_BYTES))
        channel = self._secure(sock, peer, theirs + nonce, calls=False)
        channel.send(b"")
        return peer, channel

    def _answer(self, channel: EncryptedSocket, call: _Call) -> None:
        ready, deadline_s = threading.Event(), time.monotonic() + _ANSWER_S

        def keep_alive() -> None:  # copying a large state takes longer than the caller's timeout
            with contextlib.suppress(ChannelError):
                while not ready.wait(self._beat_s) and time.monotonic() < deadline_s:
                    channel.send(b"")

        beating = _spawn(keep_alive)
        try:
            answer = self.services[call.service](call.step)
        finally:
            ready.set()
            beating.join()
        _write(channel, answer)

    def _keep_receiving(self, peer: Peer, channel: EncryptedSocket) -> None:
        rank = peer.rank
        with self._changed:
            self._incoming[rank] = channel
            self._finished.discard(rank)
            self._changed.notify_all()
        try:
            while True:
                message = _DECODER.decode(_read(channel, lambda: self._notify("heard", rank)))
                if self._incoming.get(rank) is not channel or self.ticket.peers[rank].key != peer.key:
                    return
                self._deliver(rank, message)
        finally:
            with self._changed:
                if is_current := self._incoming.get(rank) is channel:
                    del self._incoming[rank]
                self._changed.notify_all()
            self.lost |= {rank} - self._finished
            self._letters[rank].put(None)
            if is_current:
                self._notify("disconnected", rank)

    def _notify(self, event: str, rank: int, *args: Message) -> None:
        if self.listener and rank in self.counterparts:
            getattr(self.listener, event)(self.counterparts.index(rank), *args)

    def _deliver(self, rank: int, message: Any) -> None:
        if isinstance(message, _Table):
            self.merge(message.peers)
        elif isinstance(message, _Letter):
            self._letters[rank].put(message.content)
        elif isinstance(message, _Ping):
            self._notify("heard", rank)
            with self._changed:
                self._steps_done_by[rank] = max(message.steps_done, self._steps_done_by.get(rank, 0))
                if message.finished:
                    self._finished.add(rank)
                self._changed.notify_all()
        else:
            self._notify("received", rank, message)


def _spawn(target: Callable[..., None], *args: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=args, name="gridagent-mesh", daemon=True)
    thread.start()
    return thread


def _exactly(sock: socket.socket, size_bytes: int) -> bytes:
    data = b""
    while len(data) < size_bytes:
        if not (piece := sock.recv(size_bytes - len(data))):
            raise ChannelError("the peer closed the connection")
        data += piece
    return data


def _write(channel: EncryptedSocket, data: bytes) -> None:
    for start in range(0, len(data) or 1, _FRAME_BYTES):
        channel.send(memoryview(data)[start : start + _FRAME_BYTES], last=start + _FRAME_BYTES >= len(data))


def _read(channel: EncryptedSocket, progress: Callable[[], None]) -> bytearray:
    data, last = channel.receive_frame()
    while not last:
        progress()
        frame, last = channel.receive_frame()
        data += frame
    return data
