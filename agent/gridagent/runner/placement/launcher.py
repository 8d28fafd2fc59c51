"""A runner as the worker of torchrun or srun, in a job without restarts or spares of its own.

torchrun kills the siblings of a worker that exits, and srun keeps the highest status. So the worker answers
for its rank wherever that runs. The rank reports to it from there (`train/supervisors.py`).
"""

import contextlib
import hmac
import secrets
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec

from gridagent.common.local.environment import seat_from_environment
from gridagent.common.script import is_direct
from gridagent.job.decision import Decision
from gridagent.job.status import EXIT_LEFT
from gridagent.job.view import JobView, RankEnd
from gridagent.runner.cancellation import TERMINATING_SIGNALS
from gridagent.runner.placement.detect import find_store
from gridagent.runner.placement.followed_rank import FollowedRank
from gridagent.runner.placement.notices import (
    CONTACT,
    TIMEOUT_S,
    Contact,
    Ended,
    Holding,
    Notice,
    Probe,
    send,
)
from gridagent.runner.placement.requeue import is_preempted
from gridagent.runner.ports import Ports
from gridagent.runner.spec import LaunchError

_PROBE_S = 1.0
#: How many of the following ranks are notified of this one's end; each then passes its own end on.
_NOTIFIED_MAX = 32
_NOTICE_BYTES_MAX = 16 << 20


class UnderLauncher:
    """A `Placement`. Its threads receive notices from the rank's process, and from the other workers.

    The constructor raises `LaunchError`.
    """

    ending_signals: tuple[int, ...] = TERMINATING_SIGNALS
    pause_s = 0.25

    def __init__(self, ports: Ports, command: list[str], environment: dict[str, str]) -> None:
        self._ports = ports
        self._clock = ports.clock
        self._command = command
        self._rank = int(environment["RANK"])
        host = environment["GRIDAGENT_ADDR"]
        try:
            family = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0][0]
            self._listener = socket.create_server((host, 0), family=family)
        except OSError as error:
            raise LaunchError(f"cannot listen on {host}: {error}; check `listen` in agent.toml") from error
        store = find_store(environment)
        node_rank = environment.get("GROUP_RANK", "")
        self._contact = Contact(
            host,
            self._listener.getsockname()[1],
            secrets.token_hex(16),
            store=(store.host, store.port) if store else None,
            node_rank=int(node_rank) if node_rank.isdecimal() else 0,
        )
        self._environment = {**environment, CONTACT: msgspec.json.encode(self._contact).decode()}
        self._followed = FollowedRank(ports.hold_s)
        self._lock = threading.Lock()
        self._peers: list[Contact] = []
        self._end: RankEnd | None = None  #: of the rank's newest process
        self._told_end: RankEnd | None = None
        self._probed_s = 0.0

    def signal_for(self, number: int) -> int:
        return number

    def begin(self) -> None:
        files = self._ports.files
        files.register(self._environment["GRIDAGENT_JOB"], seat_from_environment(self._environment))
        child = self._ports.worker.start(self._command, self._environment)
        if not is_direct(self._command):
            files.check_container(child)
        files.note_start(self._environment, child.pid)
        self._clock.start_thread(self._accept)

    def observe(self) -> JobView:
        worker, files = self._ports.worker, self._ports.files
        if (child := worker.child) and (status := worker.poll()) is not None:
            status = files.status_of(child, status)
            files.note_exit(child.pid, status, worker.cancellation.note)
            worker.collect(status)
            with self._lock:
                self._followed.on_child_exit(status, self._clock.monotonic_s())
        with self._lock:
            rank = self._followed.view(self._clock.monotonic_s())
        self._end = rank.end
        if worker.child:  # if its rank has moved, it is about to exit
            return JobView(rank=rank)
        last_status = rank.end.status if rank.end and rank.end.status != EXIT_LEFT else None
        cancel = worker.cancellation.view(
            has_rank=last_status is not None, rank_status=last_status, is_preempted=is_preempted
        )
        return JobView(cancel=cancel, rank=rank)

    def follow(self, _decision: Decision) -> None:
        if self._end is None or self._clock.monotonic_s() - self._probed_s < _PROBE_S:
            return
        if self._told_end != self._end:
            self._told_end = self._end
            waits = "waiting while the job can recover it"
            self._ports.say(f"rank {self._rank} exited with status {self._end.status}; {waits}")
        self._probe()
        self._probed_s = self._clock.monotonic_s()

    def end(self, decision: Decision) -> None:
        if decision.is_certain:
            with ThreadPoolExecutor(_NOTIFIED_MAX) as pool:
                pool.map(send, self._peers[:_NOTIFIED_MAX], [Ended(decision.status)] * _NOTIFIED_MAX)

    def _probe(self) -> None:
        answers: list[bool | None] = []
        with ThreadPoolExecutor(_NOTIFIED_MAX) as pool:
            while len(answers) < len(self._peers) and not any(answers):
                batch = self._peers[len(answers) :][:_NOTIFIED_MAX]
                answers += pool.map(send, batch, [Probe()] * len(batch))
        with self._lock:
            self._followed.on_probe(answers, self._clock.monotonic_s())

    def _accept(self) -> None:
        while True:
            try:
                connection = self._listener.accept()[0]
                threading.Thread(target=self._receive, args=[connection], daemon=True).start()
            except (OSError, RuntimeError):  # out of descriptors or threads: senders try again
                self._clock.sleep(self.pause_s)

    def _receive(self, connection: socket.socket) -> None:
        token = f"{self._contact.token}\n".encode()
        with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError, ValueError):
            connection.settimeout(TIMEOUT_S)
            if not hmac.compare_digest(lines.readline(len(token)), token):
                return
            notice: Notice = msgspec.json.decode(lines.readline(_NOTICE_BYTES_MAX), type=Notice)
            with self._lock:
                if isinstance(notice, Holding) and notice.peers:
                    self._peers = notice.peers[self._rank + 1 :] + notice.peers[: self._rank]
                now_s = self._clock.monotonic_s()
                self._followed.on_notice(notice, now_s)
                is_alive = self._followed.view(now_s).end is None
            connection.sendall(b"%d" % is_alive)
        self._ports.process.wake()
