"""A training process's or a runner's end of the Unix socket to its node's agent.

One thread reads and reconnects. Each command runs in its own thread, so that a long one never blocks
the next. Training is not affected if the agent is gone.
"""

import contextlib
import logging
import os
import select
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from io import FileIO
from typing import Any

from gridagent import wire
from gridagent.common.backoff import backoff_s
from gridagent.common.local import command_progress, framing, last_steps
from gridagent.common.log_level import trace_log
from gridagent.errors import GridagentError
from gridagent.inject.monitor import phases
from gridagent.node.users.allowance import STEPS_MAX
from gridagent.node.users.names import own_uid
from gridagent.wire.runner import Split
from gridagent.wire.session import DESCRIPTOR

_log = logging.getLogger("gridagent.train")
_FLUSH_S, _IDLE_S = 0.25, 5.0
#: Each flush takes the agent and the controller some milliseconds. So it is rarer once no command has come
#: for a while, provided that the agent would find the unsent steps of a killed process.
_CALM_FLUSH_S, _CALM_AFTER_S = 1.0, 10.0
#: A stopped agent blocks a sender for at most this long, and only once.
_SEND_S = 1.0
_PENDING_STEPS_MAX = 100_000
#: Connections whose closing is how the other end detects this process's death. A forked child drops them.
LIVENESS_SOCKETS: weakref.WeakSet[socket.socket] = weakref.WeakSet()


class LinkError(GridagentError):
    """The agent is unreachable or refused the request; a refusal carries the agent's message."""


class Link:
    """Connection to the agent. `handlers` maps command kinds to functions(args) -> value."""

    def __init__(self, path: str, hello: Callable[[], wire.Hello], *, has_steps: bool = True) -> None:
        self._has_steps = has_steps
        self.handlers: dict[str, Callable[[dict[str, Any]], Any]] = {}
        self._path = path
        self._hello = hello
        self._sock: socket.socket | None = None
        self._send_lock = threading.Lock()
        self._flush_lock = threading.Lock()
        self._pending_requests: dict[int, tuple[threading.Event, list[wire.Answer]]] = {}
        self._next_id = 0
        self.is_closed = False
        self._refusal = ""
        self._job_and_rank = ("", -1)  #: whose steps are queued
        #: Unsent steps, each with its generation. If the agent stays away for long, the oldest are dropped.
        self._steps: deque[tuple[int, wire.StepEntry]] = deque(
            maxlen=_PENDING_STEPS_MAX if own_uid() is None else STEPS_MAX
        )
        self._last_steps: last_steps.Writer | None = None  #: of the present connection
        self._last_steps_id: int | None = None  #: of the request for it
        self._calm_from_s = 0.0
        self._commands: list[threading.Thread] = []
        self._progress: dict[int, command_progress.CommandProgress] = {}  #: of the running commands, by id
        self.connected = threading.Event()
        self.connections = 0  #: so far. A later one may lead to a new agent
        self._thread = threading.Thread(target=self._run, name="gridagent-link", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def step(self, job: str, rank: int, epoch: int, entry: wire.StepEntry) -> None:
        """Queue a step that finished in generation `epoch` for the next flush."""
        self._job_and_rank = (job, rank)
        report = epoch, entry
        if (writer := self._last_steps) is not None:  # first: the agent looks there for the last one sent
            writer.add(report)
        self._steps.append(report)

    def send(self, message: wire.Message) -> bool:
        """Send one message. Return False if the agent is not connected."""
        with self._send_lock:
            sock = self._sock
            if sock is None:
                return False
            try:
                sock.sendall(framing.frame(message))
            except OSError:  # the frame may be half written, so no other may follow on this socket
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
                return False
            return True

    def request(self, kind: str, args: dict[str, Any], timeout_s: float) -> Any:
        """Send a request to the agent and return its answer. Raises `LinkError`."""
        event: threading.Event = threading.Event()
        answers: list[wire.Answer] = []
        number = self._new_id()
        self._pending_requests[number] = (event, answers)
        try:
            if not self.send(wire.Ask(id=number, kind=kind, args=args)):
                raise LinkError(f"this node's agent is not running; {kind} is not possible")
            if not event.wait(timeout_s):
                raise LinkError(f"this node's agent did not answer {kind} within {timeout_s:.0f} s")
        finally:
            self._pending_requests.pop(number, None)
        if not answers[0].ok:
            raise LinkError(answers[0].error)
        return answers[0].value

    def _new_id(self) -> int:
        with self._send_lock:
            self._next_id += 1
            return self._next_id

    def flush(self) -> None:
        """Send the queued steps."""
        with self._flush_lock:  # the training thread also flushes when it stops
            # One by one: a step may end at this very moment, and each must go exactly once.
            steps = [self._steps.popleft() for _ in range(len(self._steps))]
            while steps:
                epoch = steps[0][0]
                entries = [entry for entry_epoch, entry in steps if entry_epoch == epoch]
                if not self.send(wire.Progress(*self._job_and_rank, epoch, entries, _own_split())):
                    self._steps.extendleft(reversed(steps))
                    return
                steps = steps[len(entries) :]

    def wait_for_commands(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for running commands to reply."""
        end_s = time.monotonic() + timeout_s
        for thread in self._commands:
            thread.join(max(0.0, end_s - time.monotonic()))

    def close(self, farewell: wire.Farewell) -> None:
        """Flush, send `farewell` and stop the thread."""
        self.flush()
        self.send(farewell)
        self.is_closed = True
        with self._send_lock:
            if self._sock is not None:
                self._sock.close()
                self._sock = None

    # ------------------------------------------------------------------------------------- the thread

    def _run(self) -> None:
        failures = 0
        while not self.is_closed:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            LIVENESS_SOCKETS.add(sock)
            try:
                sock.settimeout(_SEND_S)
                sock.connect(self._path)
                with self._send_lock:  # a change during the hello is sent after it, not lost
                    sock.sendall(framing.frame(self._hello()))
                    self._sock = sock
                failures = 0
                self._serve(sock)
            except OSError:
                pass  # no agent is listening
            except Exception:  # otherwise the rank would keep training and never report again
                _log.exception("error on the connection to the agent; reconnecting")
            finally:
                sock.close()
            failures += 1
            time.sleep(backoff_s(failures, first_s=0.05, max_s=1.0))

    def _serve(self, sock: socket.socket) -> None:
        self.connections += 1
        self._calm_from_s = time.monotonic() + _CALM_AFTER_S
        self.connected.set()
        try:
            self._read(sock)
        finally:
            self.connected.clear()
            with self._send_lock:
                self._sock = None
            self._last_steps = self._last_steps_id = None
            self._fail_pending_requests()

    def _fail_pending_requests(self) -> None:
        """Fail the requests that are pending on the lost connection."""
        for number, (event, answers) in list(self._pending_requests.items()):
            answers.append(wire.Answer(id=number, ok=False, error="this node's agent exited before replying"))
            event.set()

    def _read(self, sock: socket.socket) -> None:
        unframer = framing.Unframer(at_agent=False)
        incoming = select.poll()
        incoming.register(sock, select.POLLIN)
        reported_s = time.monotonic()
        files: deque[FileIO] = deque()  # each arrives with the first byte of its answer
        while not self.is_closed:
            # A node's ranks flush at the same moments, so that the agent stores their steps together.
            period_s = self._period_s()
            now_s = time.monotonic()
            due_s = now_s + period_s - now_s % period_s
            try:
                if incoming.poll(1e3 * (due_s - now_s)):
                    data, descriptors, _, _ = socket.recv_fds(sock, 1 << 16, 1)
                    if not data:
                        return
                    for descriptor in descriptors:
                        os.set_inheritable(descriptor, False)
                        files.append(FileIO(descriptor, "r+"))  # closed once nobody waits for it
                    for message in unframer.feed(data):
                        self._dispatch(_with_file(message, files))
            except (OSError, framing.WireError) as error:
                if not self.is_closed:
                    _log.warning("lost the connection to the agent: %s", error)
                return
            if self._steps and time.monotonic() >= due_s:
                self._ask_for_last_steps()
                self.flush()
            if time.monotonic() - reported_s >= wire.REPORT_S:
                reported_s = time.monotonic()
                self._report_progress()

    def _period_s(self) -> float:
        """Return the time between two wake-ups of the thread."""
        if self._is_executing():
            self._calm_from_s = time.monotonic() + _CALM_AFTER_S
            return _FLUSH_S
        if not self._has_steps:
            return _IDLE_S
        return _CALM_FLUSH_S if self._last_steps and time.monotonic() > self._calm_from_s else _FLUSH_S

    def _ask_for_last_steps(self) -> None:
        if self._last_steps_id is None:
            self._last_steps_id = self._new_id()
            self.send(wire.Ask(id=self._last_steps_id, kind=last_steps.ASK, args={}))

    def _is_executing(self) -> bool:
        return any(thread.is_alive() for thread in self._commands)

    def _report_progress(self) -> None:
        for number, running in self._progress.copy().items():
            if text := running.news():
                self.send(wire.Advanced(id=number, text=text))

    def _dispatch(self, message: Any) -> None:
        if isinstance(message, wire.Answer):
            waiting = self._pending_requests.get(message.id)
            if waiting is not None:
                waiting[1].append(message)
                waiting[0].set()
            elif message.id == self._last_steps_id and isinstance(message.value, FileIO):
                with message.value as file, contextlib.suppress(OSError, ValueError):
                    self._last_steps = last_steps.Writer(file)
            elif message.id == 0 and message.error != self._refusal:
                self._refusal = message.error
                _log.warning("the agent has refused this process: %s", message.error)
        elif isinstance(message, wire.Command):
            self._calm_from_s = time.monotonic() + _CALM_AFTER_S
            thread = threading.Thread(
                target=self._execute, args=(message,), name=f"gridagent-{message.kind}", daemon=True
            )
            thread.start()
            self._commands = [*(t for t in self._commands if t.is_alive()), thread]

    def _execute(self, command: wire.Command) -> None:
        handler = self.handlers.get(command.kind)
        self._progress[command.id] = command_progress.CommandProgress(command)
        command_progress.CURRENT.set(self._progress[command.id])
        try:
            if handler is None:
                raise LinkError(f"this process cannot run the command {command.kind} in its current state")
            value = handler(command.args)
        except Exception as error:  # errors go to the requester and must not disturb training
            trace_log.debug("the agent's command %s failed", command.kind, exc_info=True)
            text = str(error) or type(error).__name__
            self.send(wire.Reply(id=command.id, ok=False, error=text))
            return
        finally:
            del self._progress[command.id]
        self.send(wire.Reply(id=command.id, ok=True, value=value))


def _with_file(message: Any, files: deque[FileIO]) -> Any:
    """Put the file that came with an answer into it."""
    if not isinstance(message, wire.Answer) or message.value != DESCRIPTOR:
        return message
    if not files:  # the kernel drops a descriptor that the receiver cannot take
        return wire.Answer(
            id=message.id, ok=False, error="the agent's file did not arrive: check `ulimit -n`"
        )
    return wire.Answer(id=message.id, ok=True, value=files.popleft())


def _own_split() -> Split | None:
    """Return what the hook's sampler has counted, if this Python has run the hook."""
    return Split(*counted) if (counted := phases.split()) else None
