"""A process below a runner: a rank, a spare, or a Python that is kept warm to become either."""

import contextlib
import enum
import json
import os
import secrets
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence

import msgspec

from gridagent.common.local.environment import TASK
from gridagent.common.script import is_direct, script_args
from gridagent.inject.constants import END_SIGNAL
from gridagent.inject.hook import HOOK
from gridagent.node.exits.process import catches
from gridagent.node.exits.stacks import file_of, main_thread, stacks_of
from gridagent.node.output.capture import open_channels
from gridagent.runner.hook import SITE
from gridagent.runner.output import Output, Writer
from gridagent.runner.placement.place import is_place, is_read_late
from gridagent.runner.relay import Relay
from gridagent.runner.reports import RUNNER_SOCKET, Inbox, RankReport
from gridagent.runner.tree import Process, Tree, die_with, oom_kills, read_process
from gridagent.wire.levels import LevelReport
from gridagent.wire.runner import Awaited, Split, Stack

_STACKS_MAX = 64
_FRAMES_MAX = 60
_KILLED = -9
_LEVEL_REPORT = b'{"level_report"'


class Attachment(enum.Enum):
    """How closely a command is tied to its runner."""

    #: It has a session of its own, reports to the runner, and its output passes through that.
    WATCHED = enum.auto()
    #: It only has a process group of its own. torchrun signals a worker's, so it would get each signal twice.
    OWN_GROUP = enum.auto()
    SAME_GROUP = enum.auto()


class Collectives(msgspec.Struct, tag=True):
    """A process's report on its collectives, sent by inject/monitor/collectives.py."""

    begun: int
    pending: bool
    debugged: bool = False
    split: Split | None = None
    step: int = 0
    timeout_s: float = 0.0
    awaited: list[Awaited] = []


class Child:
    """A process that a runner has started or adopted, with its descendants.

    If it is watched, its output passes through the runner, in `output`. Its reports then arrive in an inbox,
    which the main thread reads in `poll`. The monitor's thread reads the results.

    Use `start` or `warm_up` to create a process. The constructor adopts one that is running.

    Args:
        pid: The process.
        inbox: Where its reports arrive; None if it is not watched.
        pipes: The read ends of its stdout and stderr.
        others: Further children of the runner, which do not belong to this child's tree.
        is_warm: It is a warm Python, whose output nobody should see unless it gets a command.
        write: See `Output`.
    """

    def __init__(
        self,
        pid: int,
        inbox: Inbox | None,
        pipes: Sequence[int],
        others: Collection[int] = (),
        *,
        is_warm: bool = False,
        write: Writer | None = None,
    ) -> None:
        self.was_warm = is_warm
        self.pid = pid
        self._others = others
        self.is_watched = inbox is not None
        # Orphans are those of the running rank.
        self.tree = Tree(pid, others, takes_orphans=self.is_watched and not is_warm)
        self._inbox = inbox
        self.relay = Relay(pid, None, to_group=True)
        self.report = RankReport()  #: from its `Session`, if it has one
        self.level_reports: dict[int, LevelReport] = {}  #: by pid; replaced as a whole, for other threads
        self.task = ""  #: its `Seat.task`, if this runner has started it
        self._reporter = 0  #: the pid of that session
        self.environment: dict[str, str] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._orders: int | None = None  #: the pipe on which a warm Python waits
        self._stacks_files: dict[int, str] = {}  #: by pid
        self._counts: dict[int, Collectives] = {}
        self._terminated: list[int] = []  #: the training processes that have got SIGTERM
        self._oom_kills = oom_kills()
        self.output = Output(pipes, is_held=is_warm, write=write)

    @classmethod
    def start(
        cls,
        command: Sequence[str],
        environ: Mapping[str, str],
        others: Collection[int] = (),
        folder: str | None = None,
        *,
        is_warm: bool = False,
        write: Writer | None = None,
        attachment: Attachment = Attachment.WATCHED,
        is_wrapper: bool | None = None,
    ) -> "Child":
        """Start a command. `is_wrapper` is for one that does not show whether it is. Raises `OSError`.

        Call this only from the main thread, because the child dies with the thread that started it.
        """
        name = f"gridagent-{secrets.token_hex(16)}"
        parent = os.getpid()
        is_watched = attachment is Attachment.WATCHED
        inbox = Inbox(name) if is_watched else None
        pipes = open_channels(to_files=write is not None) if is_watched else []
        task = secrets.token_hex(8)
        variables = {"PYTHONUNBUFFERED": "1", **environ, RUNNER_SOCKET: name} if is_watched else environ
        try:
            process = subprocess.Popen(
                command,
                env={**variables, TASK: task},
                cwd=folder,
                stdout=pipes[0][1] if pipes else None,
                stderr=pipes[-1][1] if pipes else None,
                close_fds=False,  # as after an exec: a launcher may pass descriptors, as srun does for PMI
                start_new_session=is_watched,  # or it would get twice what is sent to the runner's group
                process_group=0 if attachment is Attachment.OWN_GROUP else None,
                preexec_fn=lambda: die_with(parent),
            )
        except OSError:
            if inbox:
                inbox.close()
            for reader, _ in pipes:
                os.close(reader)
            raise
        finally:
            for _, writer in pipes:
                os.close(writer)
        child = cls(process.pid, inbox, [reader for reader, _ in pipes], others, is_warm=is_warm, write=write)
        child._process = process
        child.environment = dict(environ)
        child.task = task
        is_wrapper = not is_direct(command) if is_wrapper is None else is_wrapper
        has_group = attachment is not Attachment.SAME_GROUP
        child.relay = Relay(process.pid, child.tree if is_wrapper else None, to_group=has_group)
        return child

    @classmethod
    def warm_up(
        cls,
        argv: Sequence[str],
        environ: Mapping[str, str],
        others: Collection[int],
        write: Writer | None = None,
    ) -> "Child | None":
        """Start a Python that imports the script's libraries; None for another command. Raises `OSError`."""
        words = script_args(argv) if is_direct(argv) else []
        if not words or not (words[0] == "-m" or words[0].endswith(".py")):
            return None
        reader, writer = os.pipe()
        try:
            os.set_inheritable(reader, True)
            command = [*argv[: -len(words)], str(SITE / "gridagent_warm.py"), str(reader), *words]
            child = cls.start(command, environ, others, is_warm=True, write=write)
        except OSError:
            os.close(writer)
            raise
        finally:
            os.close(reader)
        child._orders = writer
        return child

    def become(self, command: Sequence[str], environ: Mapping[str, str], *, is_spare: bool = False) -> bool:
        """Have this warm Python run `command`, a `python ...` line, and return whether it will.

        Returns False if `environ` differs in variables that its imports may have read. The rank and the job's
        size may differ: if an import has read the old value, the process starts afresh.
        """
        changed = {name for name, _ in self.environment.items() ^ environ.items()}
        may_change = all(
            name in environ and (is_place(name) or is_read_late(name) or (is_spare and name == HOOK))
            for name in changed
        )
        if self._orders is None or self.poll() is not None or not may_change:
            return False
        order = {
            "command": list(command),
            "words": script_args(command),
            "variables": {name: environ[name] for name in changed},
            "place": list(filter(is_place, changed)),
            "is_spare": is_spare,
        }
        orders = self._orders
        self._orders = None
        self.tree = Tree(self.pid, self._others)
        self._oom_kills = oom_kills()
        self.output.release()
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
        self.read_reports()
        said = self.report.status
        return said if status is not None and said is not None and not self._process else status

    def read_reports(self) -> None:
        """Empty the inbox. It holds only about ten reports, and a sender may drop further ones."""
        for sender, data in self._inbox.receive() if self._inbox else ():
            with contextlib.suppress(msgspec.MsgspecError):
                if data.startswith(_LEVEL_REPORT):
                    self._take_level_report(sender, msgspec.json.decode(data)["level_report"])
                elif b'"Collectives"' in data:
                    counts = msgspec.json.decode(data, type=Collectives)
                    self._counts[sender] = counts
                else:
                    self.report = msgspec.json.decode(data, type=RankReport)
                    self._reporter = sender

    def _take_level_report(self, sender: int, fields: dict[str, object]) -> None:
        before = msgspec.structs.asdict(self.level_reports.get(sender, LevelReport()))
        self.level_reports = {**self.level_reports, sender: msgspec.convert(before | fields, LevelReport)}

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
    def step(self) -> int:
        """The steps that its `Session` or its framework has reported; 0 without either."""
        of_sessions = [counts.step for counts in list(self._counts.values())]
        return max([0, *of_sessions, *(report.step for report in self.level_reports.values())])

    @property
    def waiting(self) -> tuple[float, list[Awaited]]:
        """See `Activity.timeout_s` and `Activity.awaited`."""
        counts = list(self._counts.values())
        awaited = counts[0].awaited if len(counts) == 1 else []
        return max((one.timeout_s for one in counts), default=0.0), awaited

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

    def terminate(self) -> None:
        """Send SIGTERM to its processes, in such a way that gridagent does not hold it back for a save."""
        processes = self.tree.processes()
        self._terminated = self.trainers(processes)
        for process in processes:
            with contextlib.suppress(OSError):
                os.kill(process.pid, END_SIGNAL if catches(process.pid, END_SIGNAL) else signal.SIGTERM)

    @property
    def is_terminating(self) -> bool:
        """Whether a training process is still running its handler after `terminate`."""
        return any(map(read_process, self._terminated))

    def let_survivors_go(self, folder: str) -> None:
        """Call it once the command has succeeded. What it has left running then outlives the runner."""
        if folder and self.task and self.tree.processes():
            with contextlib.suppress(OSError), open(f"{folder}/left-{self.task}", "w", encoding="ascii"):
                pass  # inject/monitor/collectives.py looks for it

    def stacks_bytes(self, pid: int) -> int:
        """Return how much one of its processes has written for `stacks`, which is no progress."""
        self._stacks_files[pid] = self._stacks_files.get(pid) or file_of(pid)
        try:
            return os.stat(self._stacks_files[pid]).st_size
        except OSError:
            return 0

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
    def was_oom_killed(self) -> bool:
        return oom_kills() > self._oom_kills

    def close(self) -> str:
        """Pass on the rest of the child's output, and return the end of that output if it is recent."""
        self.output.drain()
        if self._process:
            self._process.poll()
        if self._orders is not None:
            os.close(self._orders)
        if self._inbox:
            self._inbox.close()
        return self.output.recent_tail()
