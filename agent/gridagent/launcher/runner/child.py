"""A process below a runner: a rank, a spare, or a Python that is kept warm to become either."""

import contextlib
import json
import os
import re
import secrets
import select
import subprocess
import threading
import time
from collections.abc import Collection, Mapping, Sequence

import msgspec

from gridagent.common.script import is_direct, script_args
from gridagent.exits.stacks import main_thread, stacks_of
from gridagent.launcher.hook import SITE
from gridagent.launcher.pod.reports import RUNNER_SOCKET, Inbox, RankReport
from gridagent.launcher.relay import Relay
from gridagent.launcher.runner.place import is_place, is_read_late
from gridagent.launcher.runner.tree import Process, Tree, oom_kills, read_process
from gridagent.launcher.supervisor import die_with
from gridagent.local.environment import TASK
from gridagent.output.capture import open_channels
from gridagent.output.recorder import copy_size, unread_bytes
from gridagent.wire.runner import Split, Stack

_TAIL_BYTES, _READ_BYTES = 32 << 10, 64 << 10
#: Output that is older than this when the process ends says nothing about why.
_TAIL_S = 60.0
#: How long to wait for the end of a process's output, whose pipes its children may hold open; and how long
#: for a slow reader to take the rest.
_DRAIN_S, _BACKLOG_S = 1.0, 20.0
#: How long to wait for the end of a line. On a terminal, a progress bar or a prompt must show at once.
_LINE_S, _TERMINAL_LINE_S = 0.5, 0.01
_STACKS_MAX, _FRAMES_MAX = 64, 60
_KILLED = -9
_STDERR = 2
_TRACEBACK = b"Traceback (most recent call last)"
_ITERATION = re.compile(rb" iteration +([0-9]{1,12})/ *[0-9]+ \|([^\n]*)\n")
_LOSS = re.compile(rb"\| (?:lm )?loss: (\S+) \|")


class Collectives(msgspec.Struct, tag=True):
    """A process's report on its collectives, sent by site/gridagent_collectives.py."""

    begun: int
    pending: bool
    debugged: bool = False
    split: Split | None = None


class Child:
    """A process that a runner has started or adopted, with its descendants.

    The child's output passes through the runner: a thread for each pipe copies it, counts it and keeps its
    end. The child's reports arrive in an inbox, which the main thread reads in `poll`. The monitor's thread
    reads the results.

    Use `start` or `warm_up` to create a process. The constructor adopts one that is running.

    Args:
        pid: The process.
        inbox: Where its reports arrive.
        pipes: The read ends of its stdout and stderr.
        others: Further children of the runner, which do not belong to this child's tree.
    """

    def __init__(self, pid: int, inbox: Inbox, pipes: Sequence[int], others: Collection[int] = ()) -> None:
        self.pid, self.tree, self._inbox = pid, Tree(pid, others), inbox
        self.relay = Relay(pid, None, to_group=True)
        self.report = RankReport()  #: from its `Session`, if it has one
        self.task = ""  #: its `Seat.task`, if this runner has started it
        self._reporter = 0  #: the pid of that session
        self.output_bytes = 0
        self.environment: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._orders: int | None = None  #: the pipe on which a warm Python waits
        self._counts: dict[int, Collectives] = {}
        self._tail = b""
        self._tail_s = 0.0
        self._oom_kills = oom_kills()
        self._error_tail = b""
        self._is_traceback_on_stderr = False  #: the last traceback that it printed went to stderr
        self._iteration: tuple[int, float | None] = (0, None)
        self._lock = threading.Lock()
        self._pipes = set(pipes)  #: the pipes that are still open
        self._writing: set[int] = set()
        self._copiers = [
            threading.Thread(target=self._copy, args=(pipe, target), daemon=True)
            for target, pipe in enumerate(pipes, 1)
        ]
        for copier in self._copiers:
            copier.start()

    @classmethod
    def start(
        cls,
        command: Sequence[str],
        environ: Mapping[str, str],
        others: Collection[int] = (),
        folder: str | None = None,
    ) -> "Child":
        """Start a command. Raises `OSError`.

        Call this only from the main thread, because the child dies with the thread that started it.
        """
        name = f"gridagent-{secrets.token_hex(16)}"
        parent = os.getpid()
        inbox = Inbox(name)
        pipes = open_channels()
        task = secrets.token_hex(8)
        try:
            process = subprocess.Popen(
                command,
                env={"PYTHONUNBUFFERED": "1", **environ, RUNNER_SOCKET: name, TASK: task},
                cwd=folder,
                stdout=pipes[0][1],
                stderr=pipes[-1][1],
                close_fds=False,  # as after an exec: a launcher may pass descriptors, as srun does for PMI
                start_new_session=True,  # or it would get twice what is sent to the runner's group
                preexec_fn=lambda: die_with(parent),
            )
        except OSError:
            inbox.close()
            for reader, _ in pipes:
                os.close(reader)
            raise
        finally:
            for _, writer in pipes:
                os.close(writer)
        child = cls(process.pid, inbox, [reader for reader, _ in pipes], others)
        child._process, child.environment, child.task = process, dict(environ), task
        if not is_direct(command):
            child.relay = Relay(process.pid, child.tree, to_group=True)
        return child

    @classmethod
    def warm_up(
        cls, argv: Sequence[str], environ: Mapping[str, str], others: Collection[int]
    ) -> "Child | None":
        """Start a Python that imports the script's libraries; None for another command. Raises `OSError`."""
        words = script_args(argv) if is_direct(argv) else []
        if not words or not (words[0] == "-m" or words[0].endswith(".py")):
            return None
        reader, writer = os.pipe()
        try:
            os.set_inheritable(reader, True)
            command = [*argv[: -len(words)], str(SITE / "gridagent_warm.py"), str(reader), *words]
            child = cls.start(command, environ, others)
        except OSError:
            os.close(writer)
            raise
        finally:
            os.close(reader)
        child._orders = writer
        return child

    def become(self, command: Sequence[str], environ: Mapping[str, str]) -> bool:
        """Have this warm Python run `command`, a `python ...` line, and return whether it will.

        Returns False if `environ` differs in variables that its imports may have read. The rank and the job's
        size may differ: if an import has read the old value, the process starts afresh.
        """
        changed = {name for name, _ in self.environment.items() ^ environ.items()}
        may_change = all(name in environ and (is_place(name) or is_read_late(name)) for name in changed)
        if self._orders is None or self.poll() is not None or not may_change:
            return False
        order = {
            "command": list(command),
            "words": script_args(command),
            "variables": {name: environ[name] for name in changed},
            "place": list(filter(is_place, changed)),
        }
        orders = self._orders
        self._orders = None
        self._oom_kills = oom_kills()
        with contextlib.suppress(OSError), open(orders, "wb") as pipe:
            pipe.write(json.dumps(order).encode())
            pipe.flush()
            return True
        return False

    def poll(self) -> int | None:
        """Read the child's reports, and return its exit status, or None while it runs."""
        if self._process:
            status = self._process.poll()
            if status is not None and self.relay.has_survivors():
                status = None
        else:  # a spare that started this runner, and says how it ends unless it is killed
            status = None if read_process(self.pid) else _KILLED
        for sender, data in self._inbox.receive():
            with contextlib.suppress(msgspec.MsgspecError):
                if b'"Collectives"' in data:
                    counts = msgspec.json.decode(data, type=Collectives)
                    self._counts[sender] = counts
                else:
                    self.report = msgspec.json.decode(data, type=RankReport)
                    self._reporter = sender
        said = self.report.status
        return said if status is not None and said is not None and not self._process else status

    @property
    def inbox_to_wait_on(self) -> Inbox | None:
        """The inbox that its reports make readable. None for an adopted spare, whose end sends no SIGCHLD."""
        return self._inbox if self._process else None

    @property
    def collectives(self) -> tuple[int, bool]:
        """How many collectives the child has begun (-1: unknown), and whether one is incomplete."""
        known = [counts for counts in list(self._counts.values()) if counts.begun >= 0]
        return sum(c.begun for c in known) if known else -1, any(c.pending for c in known)

    @property
    def split(self) -> Split | None:
        """The `Split` reported by the child's process that joined the job last."""
        return next((c.split for c in reversed(list(self._counts.values())) if c.split), None)

    @property
    def has_lost_session(self) -> bool:
        """Whether the process that has reported for it has exited."""
        return bool(self._reporter) and read_process(self._reporter) is None

    def trainers(self, processes: Sequence[Process]) -> list[int]:
        """Return which of its processes train: those with collectives, or else the first Python with torch.

        Before any has imported torch, that is the command itself.
        """
        counts = dict(self._counts)
        with_torch = [process.pid for process in processes if process.pid in counts]
        return [pid for pid in with_torch if counts[pid].begun >= 0] or with_torch[:1] or [self.pid]

    def stacks(self) -> list[Stack]:
        """Return the stacks of its Python processes. Each that does not answer takes up to a second."""
        processes = self.tree.processes()[:_STACKS_MAX]
        trainers = self.trainers(processes)
        return [
            Stack(process.pid, main_thread(stacks)[:_FRAMES_MAX], process.state, process.pid in trainers)
            for process in processes
            if (stacks := stacks_of(process.pid)) is not None
        ]

    @property
    def is_debugged(self) -> bool:
        """Whether it waits at a debugger's prompt."""
        return any(counts.debugged for counts in list(self._counts.values()))

    @property
    def iteration(self) -> tuple[int, float | None]:
        """The step and the loss that it has last printed, as far as they can be read."""
        self._iteration = last_iteration(self._tail) or self._iteration
        return self._iteration

    @property
    def was_oom_killed(self) -> bool:
        return oom_kills() > self._oom_kills

    def close(self) -> str:
        """Pass on the rest of the child's output, and return the end of that output if it is recent."""
        began_s = time.monotonic()
        for copier in self._copiers:
            copier.join(max(0.0, began_s + _DRAIN_S - time.monotonic()))
        copied_bytes = -1
        while self._has_backlog() and copied_bytes != self.output_bytes:  # no change: nobody reads
            if time.monotonic() > began_s + _BACKLOG_S:
                break
            copied_bytes = self.output_bytes
            until_s = time.monotonic() + _DRAIN_S
            for copier in self._copiers:
                copier.join(max(0.0, until_s - time.monotonic()))
        if self._process:
            self._process.poll()
        if self._orders is not None:
            os.close(self._orders)
        self._inbox.close()
        # The two pipes are read separately, so a line of stdout can land in the middle of a traceback.
        tail = self._error_tail if self._is_traceback_on_stderr and _TRACEBACK in self._tail else self._tail
        return tail.decode(errors="replace") if time.monotonic() - self._tail_s < _TAIL_S else ""

    def _has_backlog(self) -> bool:
        with self._lock:
            return bool(self._writing) or any(map(unread_bytes, self._pipes))

    def _copy(self, pipe: int, target: int) -> None:
        is_terminal = os.isatty(pipe)
        while data := read_lines(pipe, _TERMINAL_LINE_S if is_terminal else _LINE_S):
            with self._lock:
                self._writing.add(pipe)
                self.output_bytes += len(data)
                self._tail = (self._tail + data)[-_TAIL_BYTES:]
                self._tail_s = time.monotonic()
                if target == _STDERR:
                    self._error_tail = (self._error_tail + data)[-_TAIL_BYTES:]
                if _TRACEBACK in data:
                    self._is_traceback_on_stderr = target == _STDERR
            with contextlib.suppress(OSError):  # the launcher is gone, or the log's disk is full
                while data:
                    data = data[os.write(target, data) :]
            self._writing.discard(pipe)
            if is_terminal:
                copy_size(target, pipe)
        with self._lock:
            self._pipes.discard(pipe)
            os.close(pipe)


def _read(pipe: int) -> bytes:
    with contextlib.suppress(OSError):  # a terminal ends with an error, not with EOF
        return os.read(pipe, _READ_BYTES)
    return b""


def read_lines(pipe: int, wait_s: float = _LINE_S) -> bytes:
    """Read, and wait briefly for the end of a line, so that stdout and stderr do not mix within one."""
    data = _read(pipe)
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    until_s = time.monotonic() + wait_s
    while 0 < len(data) < _READ_BYTES and not data.endswith(b"\n"):
        left_s = until_s - time.monotonic()
        if left_s <= 0 or not readable.poll(1e3 * left_s) or not (more := _read(pipe)):
            break
        data += more
    return data


def last_iteration(output: bytes) -> tuple[int, float | None] | None:
    """Return the iteration in Megatron-LM's last whole line, and its loss (maybe NaN) if it has one."""
    if not (lines := _ITERATION.findall(output)):
        return None
    step, rest = lines[-1]
    with contextlib.suppress(ValueError):
        if found := _LOSS.search(b"|" + rest):
            return int(step), float(found[1])
    return int(step), None
