"""Runners vouch for each other, so that one that is cut off knows it without a controller.

A runner answers anybody with its `PeerReport`, and takes no orders this way. It believes only the answers
from the addresses that the controller has given it.
"""

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Protocol

import msgspec

from gridagent.job.ports import Clock
from gridagent.job.timeouts import FENCE_S
from gridagent.job.view import PeerContact, State
from gridagent.wire.runner import Peer, PeerReport

_ROUND_S = 1.0
_TIMEOUT_S = 2.0
#: The runners of one node cannot be cut off from each other, so one that has a rank asks less often.
_ONE_NODE_ROUND_S = 2.0
#: All runners that have finished ask the last ones that have not. Those get no more questions than this.
_QUESTIONS_PER_S = 100
_LINE_BYTES_MAX = 4096
_ASKERS_MAX = 1024
_THREADS = 8


class PeerNetwork(Protocol):
    """Carries the runners' questions and answers."""

    def serve(self, answer: Callable[[str], bytes]) -> int:
        """From now on, reply with what `answer` returns for the asker's node. Returns the port."""

    def ask(self, peer: Peer, node: str) -> bytes:
        """Return a peer's answer to a runner on `node`. Raises `OSError`."""

    def for_each(self, work: Callable[[PeerContact], None], contacts: Sequence[PeerContact]) -> None:
        """Do the work for all of them at the same time. Raises `RuntimeError` once Python exits."""


class TcpNetwork:
    """A `PeerNetwork` with one connection for each question. Raises `OSError` if it cannot listen."""

    def __init__(self, host: str) -> None:
        self.family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
        self._listener = socket.create_server((host, 0), family=self.family)
        self._pool = ThreadPoolExecutor(_THREADS)

    def serve(self, answer: Callable[[str], bytes]) -> int:
        threading.Thread(target=self._accept, args=[answer], daemon=True).start()
        return int(self._listener.getsockname()[1])

    def ask(self, peer: Peer, node: str) -> bytes:
        with (
            socket.create_connection((peer.host, peer.port), _TIMEOUT_S) as connection,
            connection.makefile("rb") as answer,
        ):
            connection.sendall(f"{node}\n".encode())
            return answer.read(_LINE_BYTES_MAX)

    def for_each(self, work: Callable[[PeerContact], None], contacts: Sequence[PeerContact]) -> None:
        others = [self._pool.submit(work, contact) for contact in contacts[1:]]
        for contact in contacts[:1]:
            work(contact)
        wait(others)

    def _accept(self, answer: Callable[[str], bytes]) -> None:
        while True:
            try:  # a thread each: a client that says nothing must not make this runner seem silent
                connection = self._listener.accept()[0]
                threading.Thread(target=_reply, args=[connection, answer], daemon=True).start()
            except (OSError, RuntimeError):  # out of descriptors or threads: the others ask again
                time.sleep(_ROUND_S)


def _reply(connection: socket.socket, answer: Callable[[str], bytes]) -> None:
    with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError):
        connection.settimeout(_TIMEOUT_S)
        connection.sendall(answer(lines.readline(_LINE_BYTES_MAX).decode(errors="replace").strip()))


class Peers:
    """Asks other runners for their `PeerReport` about once a second, and answers their questions.

    Both happen in background threads. The runner's main thread reads the results in `contacts`.

    Args:
        network: Reaches the peers.
        clock: Dates their answers.
        own_report: Returns this runner's own. It is called from the background threads.
    """

    def __init__(self, network: PeerNetwork, clock: Clock, own_report: Callable[[], PeerReport]) -> None:
        self.contacts: list[PeerContact] = []
        self._network = network
        self._clock = clock
        self._own_report = own_report
        self.world_size = 0  #: of its job
        self._node = ""
        self._asked_s: dict[str, float] = {}  #: node -> when this runner last vouched for it

    def start(self) -> int:
        """Begin to ask and to answer, and return this runner's port."""
        self._clock.start_thread(self._keep_asking)
        return self._network.serve(self._answer)

    def set(self, node: str, peers: Sequence[Peer], *, afresh: bool = False) -> None:
        """Replace the peers to ask. `node` is this runner's node.

        With `afresh`, forget their answers so far, which were about an earlier attempt.
        """
        known = {} if afresh else {contact.peer.runner: contact for contact in self.contacts}
        contacts = [known.get(peer.runner) or PeerContact(peer, self._clock.monotonic_s()) for peer in peers]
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
            contact.vouched_s = self._clock.monotonic_s()

    @property
    def is_on_only_node(self) -> bool:
        """Whether this node has all ranks of the job."""
        return all(contact.peer.node == self._node for contact in self.contacts)

    @property
    def has_lost_spares(self) -> bool:
        """Whether other nodes have asked this runner, and no longer do. Spares ask a node's first runner."""
        asked_s = [t_s for node, t_s in self._asked_s.copy().items() if node != self._node]
        return bool(asked_s) and self._clock.monotonic_s() - max(asked_s) > FENCE_S

    def fenced_at_s(self, nodes: Iterable[str]) -> float:
        """Return when the runners on `nodes` will know that they are cut off, if this one vouches no more."""
        return max((self._asked_s.get(node, 0.0) + FENCE_S + _ROUND_S for node in nodes), default=0.0)

    def _keep_asking(self) -> None:
        with contextlib.suppress(RuntimeError):  # Python is exiting
            while True:
                self._network.for_each(self._ask, self.contacts)
                self._clock.sleep(self._round_s())

    def _round_s(self) -> float:
        state = self._own_report().state
        if state == State.FINISHED:
            return max(_ROUND_S, self.world_size / _QUESTIONS_PER_S)
        is_calm = self.contacts and self.is_on_only_node and state == State.RUNNING
        return _ONE_NODE_ROUND_S if is_calm else _ROUND_S

    def _ask(self, contact: PeerContact) -> None:
        sent_s = self._clock.monotonic_s()
        sent_unix_s = self._clock.unix_s()
        report = None
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            report = msgspec.json.decode(self._network.ask(contact.peer, self._node), type=PeerReport)
        if report is None or report.runner != contact.peer.runner:
            contact.silent_unix_s = contact.silent_unix_s or sent_unix_s
            return
        contact.report = report
        contact.silent_unix_s = 0.0
        if not contact.is_ahead(self._own_report()):
            contact.vouched_s = sent_s
            contact.excused = False

    def _answer(self, node: str) -> bytes:
        is_peer = any(contact.peer.node == node for contact in self.contacts)
        if is_peer or node in self._asked_s or len(self._asked_s) < _ASKERS_MAX:
            self._asked_s[node] = self._clock.monotonic_s()
        return msgspec.json.encode(self._own_report())
