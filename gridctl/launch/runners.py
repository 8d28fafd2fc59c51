"""Start a node's runners with torchrun's variables, and follow what they report. Only for the main thread."""

import contextlib
import os
import socket
from collections.abc import Mapping, Sequence

import msgspec

from gridagent.job.status import shell_status
from gridagent.runner.relay import NOTICES
from gridagent.wire.heartbeats import RunnerExit
from gridagent.wire.levels import LevelStatus
from gridagent.wire.runner import (
    CONTINUED,
    HAS_FAILED,
    HAS_LEVEL,
    HAS_ROSTER,
    HAS_STARTED,
    HAS_VERDICT,
    LAUNCHED,
    PAUSES,
    REPLACES,
    SAVES,
    SUSPENDED,
    TELLS_FAULTS,
    End,
    FolderNews,
)
from gridctl.launch.own_ranks import OwnRanks
from gridctl.launch.ports import Ports
from gridctl.launch.records import Start

#: How often the runner of one GPU is started again after it was killed.
_REPLACEMENTS_MAX = 3


def rank_variables(
    environ: Mapping[str, str],
    start: Start,
    *,
    nodes: int,
    ranks_per_node: int,
    run_id: str,
    role: str,
    restarts_max: int,
) -> dict[str, str]:
    """Return the variables that all ranks of a job have in common. Pure."""
    world_size = sum(start.ranks) or nodes * ranks_per_node
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"}
    if ranks_per_node > 1:
        defaults["OMP_NUM_THREADS"] = "1"
    # Otherwise a rank's next process would order its sets of strings differently.
    # A site's spares are running already, with a seed of their own.
    if not start.in_site_fleet:
        defaults["PYTHONHASHSEED"] = "0"
    own = {
        "WORLD_SIZE": world_size,
        "ROLE_WORLD_SIZE": world_size,
        "LOCAL_WORLD_SIZE": ranks_per_node,
        "GROUP_WORLD_SIZE": nodes,
        "ROLE_NAME": role,
        "MASTER_ADDR": start.master_addr,
        "MASTER_PORT": start.master_port,
        "TORCHELASTIC_RUN_ID": run_id,
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_MAX_RESTARTS": restarts_max,
        "TORCHELASTIC_USE_AGENT_STORE": start.has_store,
        LAUNCHED: 1,
    }
    if not (start.in_site_fleet or start.folder_lack):
        own[TELLS_FAULTS] = 1
    tasks = environ.get("SLURM_STEP_NUM_TASKS", "")
    if tasks.isdecimal() and int(tasks) > nodes > 0 and start.group.startswith("slurm-"):
        # Scripts take their number of nodes from these, and the spares are not among them.
        counts = ("SLURM_NNODES", "SLURM_JOB_NUM_NODES", "SLURM_NTASKS", "SLURM_NPROCS")
        own |= {name: nodes for name in counts if environ.get(name) == tasks}
    return {**defaults, **environ, **{name: str(value) for name, value in own.items()}}


class _Runner:
    """One `gridagent exec`. Raises `OSError`."""

    def __init__(
        self, command: Sequence[str], environ: Mapping[str, str], ports: Ports, *, is_spare: bool
    ) -> None:
        self._ports = ports
        self.is_spare = is_spare
        self.state = ""  #: "": it has not reported yet
        self.failure: tuple[float, int] | None = None
        self.was_signalled = False
        self.has_roster = False
        self.is_suspended = False
        self.is_saving = False
        self.pauses_of = 0  #: see `Member`
        self.attempt = 0  #: in which it has last started a rank
        self.levels: list[LevelStatus] = []  #: that it has reported as rank 0, and nobody has taken yet
        self.notices: list[str] = []  #: of its rank's failures, likewise
        self.end: End | None = None  #: if that has news for the job's last line
        self._unread = b""
        self.pipe, writer = (end.detach() for end in socket.socketpair())
        os.set_blocking(self.pipe, False)
        try:
            self.process = ports.processes.start_runner(command, environ, writer)
        except OSError:
            os.close(self.pipe)
            raise
        finally:
            os.close(writer)

    def read(self) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionResetError):  # it has exited with news unread
            *lines, self._unread = (self._unread + os.read(self.pipe, 1 << 16)).split(b"\n")
            for line in map(bytes.decode, lines):
                word, _, rest = line.partition(" ")
                self._take(word, rest)

    def _take(self, word: str, rest: str) -> None:
        if word == HAS_ROSTER:
            self.has_roster = True
        elif word == SAVES:
            self.is_saving = True
        elif word in (SUSPENDED, CONTINUED):
            self.is_suspended = word == SUSPENDED
        elif word == PAUSES:
            self.pauses_of = int(rest)
        elif word == HAS_STARTED:
            self.attempt = int(rest)
        elif word == HAS_FAILED:
            self.notices.append(msgspec.json.decode(rest, type=str))
        elif word == HAS_VERDICT:
            self.end = msgspec.json.decode(rest, type=End)
        elif word == HAS_LEVEL:
            self.levels.append(msgspec.json.decode(rest, type=LevelStatus))
        else:
            self._enter(word, rest)

    def _enter(self, state: str, status: str) -> None:
        # A restart stops a spare too, and may be cut short before it has given it a rank.
        if (self.state, state) != ("idle", "stopped"):
            self.state = state
        self.failure = (self._ports.clock.unix_s(), int(status)) if state == "failed" else None


class Runners:
    """One for each GPU of the node.

    Args:
        program: the command up to and including the options of `gridagent exec`.
        position: the node's rank; one of a spare is beyond those of the job.
        first_rank: the rank of its first GPU.
    """

    def __init__(
        self,
        program: Sequence[str],
        command: Sequence[str],
        environ: Mapping[str, str],
        position: int,
        first_rank: int,
        own: OwnRanks,
        ports: Ports,
    ) -> None:
        self._ports = ports
        self._first_rank = first_rank
        self._own = own
        self._program = program
        self._command = command
        self._environ = environ
        self._position = position
        self._count = int(environ["LOCAL_WORLD_SIZE"])
        self._running: dict[int, _Runner] = {}  #: by local rank
        self._replacements = [0] * self._count
        self.exits: list[RunnerExit] = []
        self.has_roster = False  #: one of them has had one
        self.attempt = 0  #: the newest in which one of them has started a rank
        #: The attempt in which a runner was killed with its rank, after another rank had finished.
        self.cut_short_attempt: int | None = None
        self._levels: list[LevelStatus] = []
        self._notices: list[str] = []

    @property
    def pipes(self) -> list[int]:
        """One of these is readable when there is something to `poll`."""
        return [runner.pipe for runner in self._running.values()]

    @property
    def idle(self) -> int:
        return sum(runner.state == "idle" for runner in self._running.values())

    @property
    def busy(self) -> int:
        return len(self._running) - self.idle

    @property
    def finished(self) -> int:
        """How many ranks have finished here, if all have; else 0."""
        waiting = sum(runner.state == "finished" for runner in self._running.values())
        if waiting < self.busy or any(one.status and not one.has_finished for one in self.exits):
            return 0
        return waiting + sum(one.has_finished for one in self.exits)

    @property
    def sound(self) -> int:
        """How many ranks run freely here, or have finished."""
        running = self._running.values()
        waiting = sum(one.state in ("running", "finished") and not one.is_suspended for one in running)
        return waiting + sum(one.has_finished for one in self.exits)

    @property
    def pauses_of(self) -> int:
        """See `Member`."""
        return max((runner.pauses_of for runner in self._running.values()), default=0)

    @property
    def is_suspended(self) -> bool:
        return any(runner.is_suspended for runner in self._running.values())

    @property
    def is_saving(self) -> bool:
        """Whether a rank that was told to end writes a checkpoint first."""
        return any(runner.is_saving for runner in self._running.values())

    @property
    def failure(self) -> tuple[float, int] | None:
        """The time and status of the first rank that has failed and waits for its recovery."""
        return min((runner.failure for runner in self._running.values() if runner.failure), default=None)

    def start(self) -> None:
        """Raises `OSError`."""
        is_spare = self._position >= int(self._environ["GROUP_WORLD_SIZE"])
        for local_rank in range(self._count):
            self._start(local_rank, is_spare=is_spare)

    def poll(self) -> None:
        """Take in reports and exits. A runner that was killed is replaced by a spare."""
        for local_rank, runner in list(self._running.items()):
            status = runner.process.poll()
            runner.read()
            self.has_roster = self.has_roster or runner.has_roster
            self.attempt = max(self.attempt, runner.attempt)
            self._levels += runner.levels
            runner.levels = []
            self._notices += runner.notices
            runner.notices = []
            if status is None:
                continue
            os.close(runner.pipe)
            del self._running[local_rank]
            if status < 0 and runner.state == "running" and self._has_any_finished():
                self.cut_short_attempt = self.attempt
            if status < 0 and not runner.was_signalled and self._replace(local_rank, runner, -status):
                continue
            has_finished, never_started = runner.state == "finished", not (runner.state or runner.is_spare)
            is_news = not any(one.end for one in self.exits)  # one in each heartbeat is enough
            self.exits.append(
                RunnerExit(
                    shell_status(status),
                    has_finished,
                    runner.was_signalled,
                    never_started,
                    runner.end if is_news else None,
                )
            )

    def take_levels(self) -> list[LevelStatus]:
        """Return what rank 0 has reported of its level since the last call, if it runs on this node."""
        levels = self._levels
        self._levels = []
        return levels

    def take_notices(self) -> list[str]:
        """Return what runners have said since the last call about failures that nobody has recovered."""
        notices = self._notices
        self._notices = []
        return notices

    def tell(self, news: FolderNews) -> None:
        for runner in self._running.values():
            with contextlib.suppress(OSError):  # it is stopped, or has exited
                os.write(runner.pipe, msgspec.json.encode(news) + b"\n")

    def send_signal(self, number: int) -> None:
        """Pass a signal on. USR1 and USR2 would kill a runner that is still starting, so it gets neither."""
        is_notice = number in NOTICES and number not in self._own.extras.ending_signals
        for runner in self._running.values():
            if runner.state or not is_notice:
                runner.was_signalled = runner.was_signalled or not is_notice
                runner.process.send_signal(number)

    def _has_any_finished(self) -> bool:
        is_waiting = any(runner.state == "finished" for runner in self._running.values())
        return is_waiting or any(one.has_finished for one in self.exits)

    def _replace(self, local_rank: int, killed: _Runner, number: int) -> bool:
        if self._replacements[local_rank] >= _REPLACEMENTS_MAX:
            return False
        self._replacements[local_rank] += 1
        self._ports.say(
            f"signal {number} has killed the runner of local rank {local_rank}; another takes its place"
        )
        try:
            self._start(local_rank, is_spare=True, replaces_pid=killed.process.pid)
        except OSError:
            return False
        return True

    def _start(self, local_rank: int, *, is_spare: bool, replaces_pid: int = 0) -> None:
        rank = self._first_rank + local_rank
        place = {"RANK": rank, "ROLE_RANK": rank, "GROUP_RANK": self._position, REPLACES: replaces_pid}
        environ = {**self._environ, **{name: str(value) for name, value in place.items()}}
        environ |= self._own.variables(local_rank, environ)
        role = ["--as-spare"] if is_spare else []
        words = [word.replace("${local_rank}", str(local_rank)) for word in self._command]
        runner = self._running[local_rank] = _Runner(
            [*self._program, *role, "--", *words], environ, self._ports, is_spare=is_spare
        )
        if self._own.cpus:
            os.sched_setaffinity(runner.process.pid, self._own.cpus[local_rank])
