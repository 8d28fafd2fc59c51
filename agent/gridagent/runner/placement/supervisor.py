"""Run between a launcher and a rank, so that the launcher sees the job's end and not the process's.

A launcher treats a worker's exit as the rank's: torchrun kills the siblings, restarts the job or starts its
exit barrier; srun counts down --wait and keeps the highest status. So the worker is this small process. The
rank reports to it from wherever it runs (`train/supervisors.py`).
"""

import contextlib
import hmac
import os
import resource
import secrets
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec

from gridagent.common.local.environment import EXIT_LEFT, hold_s, seat_from_environment
from gridagent.common.notice import print_notice
from gridagent.common.script import is_direct
from gridagent.job.outcome import Outcome
from gridagent.node.exits.starts import announce_start
from gridagent.node.output.capture import drain
from gridagent.runner.cancellation import TERMINATING_SIGNALS
from gridagent.runner.containers import watch_for_container
from gridagent.runner.placement.detect import SUPERVISED, find_store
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
from gridagent.runner.placement.requeue import is_preempted, requeue_if_due, status_after
from gridagent.runner.registry import announce
from gridagent.runner.spec import LaunchError
from gridagent.runner.task import Started, Task

_POLL_S = 0.05
_PROBE_S = 1.0
#: How many of the following ranks are notified of this one's end; each then passes its own end on.
_NOTIFIED_MAX = 32
_NOTICE_BYTES_MAX = 16 << 20


class Supervisor:
    """A launcher's worker for one rank. It outlives the rank's process if the rank moves or is recovered.

    The main thread starts the rank, and waits in `run` until `Outcome` gives a final status. Other threads
    receive notices from the process that holds the rank, and from other supervisors. The constructor raises
    `LaunchError`.

    Args:
        environment: The rank's environment.
        folder: Where the supervisor registers, so that the agent finds it.
    """

    def __init__(self, environment: dict[str, str], folder: Path) -> None:
        self._rank = int(environment["RANK"])
        self._launcher = environment[SUPERVISED]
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
        self._entry = announce(folder, environment["GRIDAGENT_JOB"], seat_from_environment(environment))
        self._outcome = Outcome(hold_s())
        self._lock = threading.Lock()
        self._peers: list[Contact] = []
        # torchrun signals a worker's process group: within it the rank would get each signal twice.
        has_own_group = self._launcher == "torchrun"
        self._task = Task(Path(environment["GRIDAGENT_SOCKET"]), has_own_group=has_own_group, is_bound=True)

    def run(self, command: list[str], agent_folder: Path) -> int:
        """Run the rank and return its final status, wherever it ends. Raises `OSError` if it cannot start."""
        self._task.take_signals(TERMINATING_SIGNALS)
        is_wrapper = not is_direct(command)
        child = self._task.start(command, self._environment, is_wrapper=is_wrapper)
        if is_wrapper:
            watch_for_container(child.tree, agent_folder)
        announce_start(self._environment, child.process.pid)
        threading.Thread(target=self._accept, daemon=True).start()
        status = self._wait(child)
        drain()
        requeue_if_due(status, lambda: self._task.cancellation.signal_count)
        Path(self._entry.name).unlink(missing_ok=True)
        if status < 0:  # launchers report the signal by its name; the core dump is the rank's
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            with contextlib.suppress(OSError):
                signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        return status

    def _wait(self, child: Started) -> int:
        cancellation = self._task.cancellation
        probed_s = 0.0
        announced = None
        signals = 0
        while True:
            time.sleep(_POLL_S)
            exited = self._task.poll(child)
            with self._lock:
                now_s = time.monotonic()
                if exited is not None:
                    self._outcome.child_ended(exited, now_s)
                status = self._outcome.status(now_s)
                last = self._outcome.last_exit(now_s)
            if cancellation.signal_count != signals and exited is not None:
                signals = cancellation.signal_count
                has_moved = last is None or last[0] == EXIT_LEFT
                if not (has_moved and is_preempted()):  # else the moved rank is about to write a checkpoint
                    # Perhaps only this node is shutting down and the job continues, so notify nobody.
                    return 0 if last is None or has_moved else status_after(cancellation.note, last[0])
            if status is not None:
                with ThreadPoolExecutor(_NOTIFIED_MAX) as pool:
                    pool.map(send, self._peers[:_NOTIFIED_MAX], [Ended(status)] * _NOTIFIED_MAX)
                return status
            if last is not None and now_s - probed_s > _PROBE_S:
                if announced != last:
                    announced = last
                    self._log(f"exited with status {last[0]}; waiting while the job can recover it")
                self._probe()
                probed_s = time.monotonic()

    def _probe(self) -> None:
        answers: list[bool | None] = []
        with ThreadPoolExecutor(_NOTIFIED_MAX) as pool:
            while len(answers) < len(self._peers) and not any(answers):
                batch = self._peers[len(answers) :][:_NOTIFIED_MAX]
                answers += pool.map(send, batch, [Probe()] * len(batch))
        with self._lock:
            self._outcome.probed(answers, time.monotonic())

    def _accept(self) -> None:
        while True:
            try:
                threading.Thread(
                    target=self._handle_connection, args=self._listener.accept()[:1], daemon=True
                ).start()
            except (OSError, RuntimeError):  # out of descriptors or threads: senders try again
                time.sleep(_POLL_S)

    def _handle_connection(self, connection: socket.socket) -> None:
        token = f"{self._contact.token}\n".encode()
        with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError, ValueError):
            connection.settimeout(TIMEOUT_S)
            if not hmac.compare_digest(lines.readline(len(token)), token):
                return
            notice: Notice = msgspec.json.decode(lines.readline(_NOTICE_BYTES_MAX), type=Notice)
            with self._lock:
                if isinstance(notice, Holding) and notice.peers:
                    self._peers = notice.peers[self._rank + 1 :] + notice.peers[: self._rank]
                self._outcome.apply_notice(notice, time.monotonic())
                alive = self._outcome.last_exit(time.monotonic()) is None
            connection.sendall(b"%d" % alive)

    def _log(self, text: str) -> None:
        print_notice(f"rank {self._rank} {text}")
