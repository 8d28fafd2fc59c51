"""Runners vouch for each other, so that one that is cut off knows it without a controller.

A runner answers anybody with its `View` and takes no orders this way. It believes only the answers from the
addresses that the controller has given it.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass

import msgspec

from gridagent.wire.runner import FENCE_S, End, Peer

_ROUND_S = 1.0
_TIMEOUT_S = 2.0
#: The runners of one node cannot be cut off from each other, so one that has a rank asks less often.
_HOME_ROUND_S = 2.0
_LINE_BYTES_MAX = 4096
_ASKERS_MAX = 1024
_THREADS = 8


class View(msgspec.Struct, frozen=True):
    """What a runner tells its peers."""

    runner: str
    state: str
    attempt: int
    epoch: int  #: the generation of its rank's `Session`; 0 without one
    end: End | None = None
    program: str = ""  #: `Seat.program` of the job's ranks; "": none is known to have a `Session`
    has_lost_spares: bool = False  #: see `Peers.has_lost_spares`


@dataclass
class Contact:
    """What is known of one peer. Times are monotonic."""

    peer: Peer
    vouched_s: float  #: when we sent the last query that the peer answered without being ahead of us
    view: View | None = None
    silent_unix_s: float = 0.0  #: since when it has not answered
    excused: bool = False

    def is_ahead(self, own: View) -> bool:
        """Return whether the job has gone on without this runner's process."""
        return self.view is not None and (self.view.attempt, self.view.epoch) > (own.attempt, own.epoch)

    def has_lapsed(self, now_s: float) -> bool:
        """Return whether this peer may by now be training with a successor of this runner's process."""
        has_left = self.view is not None and self.view.state in ("idle", "finished", "cancelled", "ended")
        return not (self.excused or has_left) and now_s - self.vouched_s > FENCE_S


class Peers:
    """Asks other runners for their `View` about once a second, and answers their queries.

    Both happen in background threads. The runner's main thread reads the results in `contacts`. The
    constructor raises `OSError` if it cannot listen.

    Args:
        host: The address to listen on.
        view: Returns this runner's own view. It is called from the background threads.
    """

    def __init__(self, host: str, view: Callable[[], View]) -> None:
        self.family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
        self._listener = socket.create_server((host, 0), family=self.family)
        self.port: int = self._listener.getsockname()[1]
        self.contacts: list[Contact] = []
        self._view = view
        self._node = ""
        self._asked_s: dict[str, float] = {}  #: node -> when this runner last vouched for it
        self._pool = ThreadPoolExecutor(_THREADS)
        for work in (self._serve, self._keep_asking):
            threading.Thread(target=work, daemon=True).start()

    def set(self, node: str, peers: Sequence[Peer], *, afresh: bool = False) -> None:
        """Replace the peers to ask. `node` is this runner's node.

        With `afresh`, forget their answers so far, which were about an earlier attempt.
        """
        known = {} if afresh else {contact.peer.runner: contact for contact in self.contacts}
        contacts = [known.get(peer.runner) or Contact(peer, time.monotonic()) for peer in peers]
        for contact, peer in zip(contacts, peers, strict=True):
            contact.peer = peer
            contact.excused = peer.excused
        self._node = node
        self.contacts = contacts

    def count_as_vouched(self) -> None:
        """Treat all peers as if they had just vouched for this runner.

        Call it when a handover has given this runner a rank: as a spare, it was behind its peers.
        """
        for contact in self.contacts:
            contact.vouched_s = time.monotonic()

    @property
    def is_at_home(self) -> bool:
        """Whether this node has all ranks of the job."""
        return all(contact.peer.node == self._node for contact in self.contacts)

    @property
    def has_lost_spares(self) -> bool:
        """Whether other nodes have asked this runner, and no longer do. Spares ask a node's first runner."""
        asked_s = [t_s for node, t_s in self._asked_s.copy().items() if node != self._node]
        return bool(asked_s) and time.monotonic() - max(asked_s) > FENCE_S

    def fenced_at_s(self, nodes: Iterable[str]) -> float:
        """Return when the runners on `nodes` will know that they are cut off, if this one vouches no more."""
        return max((self._asked_s.get(node, 0.0) + FENCE_S + _ROUND_S for node in nodes), default=0.0)

    def _keep_asking(self) -> None:
        with contextlib.suppress(RuntimeError):  # Python is exiting, and has closed the pool
            while True:
                contacts = self.contacts
                asked = [self._pool.submit(self._ask, contact) for contact in contacts[1:]]
                for contact in contacts[:1]:
                    self._ask(contact)
                wait(asked)
                is_calm = bool(contacts) and self.is_at_home and self._view().state == "running"
                time.sleep(_HOME_ROUND_S if is_calm else _ROUND_S)

    def _ask(self, contact: Contact) -> None:
        sent_s = time.monotonic()
        sent_unix_s = time.time()
        view = None
        with (
            contextlib.suppress(OSError, ValueError, msgspec.MsgspecError),
            socket.create_connection((contact.peer.host, contact.peer.port), _TIMEOUT_S) as connection,
            connection.makefile("rb") as answer,
        ):
            connection.sendall(f"{self._node}\n".encode())
            view = msgspec.json.decode(answer.read(_LINE_BYTES_MAX), type=View)
        if view is None or view.runner != contact.peer.runner:
            contact.silent_unix_s = contact.silent_unix_s or sent_unix_s
            return
        contact.view = view
        contact.silent_unix_s = 0.0
        if not contact.is_ahead(self._view()):
            contact.vouched_s = sent_s
            contact.excused = False

    def _serve(self) -> None:
        while True:
            try:  # a thread each: a client that says nothing must not make this runner seem silent
                threading.Thread(target=self._answer, args=self._listener.accept()[:1], daemon=True).start()
            except (OSError, RuntimeError):  # out of descriptors or threads: the others ask again
                time.sleep(_ROUND_S)

    def _answer(self, connection: socket.socket) -> None:
        with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError):
            connection.settimeout(_TIMEOUT_S)
            node = lines.readline(_LINE_BYTES_MAX).decode(errors="replace").strip()
            is_peer = any(contact.peer.node == node for contact in self.contacts)
            if is_peer or node in self._asked_s or len(self._asked_s) < _ASKERS_MAX:
                self._asked_s[node] = time.monotonic()
            connection.sendall(msgspec.json.encode(self._view()))
