"""What the agent knows about its node's ranks, spares and runners, and how its status shows them."""

import asyncio
import itertools
import math
import os
import statistics
from collections import deque
from collections.abc import Callable, Mapping
from io import FileIO
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.common.local import last_steps
from gridagent.errors import SessionLost
from gridagent.job.ports import Clock
from gridagent.node.exits.process import lineage
from gridagent.node.users.accounts import Account, Accounts
from gridagent.node.users.rights import guest_uid
from gridagent.runner.hook import root_folder
from gridagent.wire import Gpu, Hello, Owner, Progress, Protection, RankStatus, SpareStatus, StepEntry
from gridagent.wire.levels import LevelReport
from gridagent.wire.protection import Restarts
from gridagent.wire.runner import RunnerStatus, Split

MEDIAN_STEPS = 50
#: How long the status shows a runner that has exited.
GONE_RUNNER_S = 900.0


class Session:
    """One training process or parked spare."""

    def __init__(
        self, hello: Hello, pid: int, owner: Owner | None = None, socket: Path | None = None
    ) -> None:
        self.owner = owner
        self.socket = socket  #: to which it has connected
        self.guest = guest_uid(owner)  #: its uid, unless that is root's or the agent's
        self.id = hello.session
        self.pid = pid
        self.writer: asyncio.StreamWriter | None = None
        self.lost_since_s = 0.0
        self.steps_s: deque[float] = deque(maxlen=MEDIAN_STEPS)
        self.t_step_unix_s = 0.0
        self.startup_s = 0.0
        self.loss: float | None = None
        self.split: Split | None = None
        self.gpus: list[int] = []
        self.digests: dict[str, str] = {}
        self.state = "parked"
        self.stopped_unix_s = 0.0
        self._last_steps: FileIO | None = None  #: of the present connection
        self._newest: tuple[int, float] | None = None  #: the step and the time of the last recorded step
        self._read_ahead: set[tuple[int, float]] = set()  #: likewise, of those that may yet be sent
        self.apply_hello(hello)

    def apply_hello(self, hello: Hello) -> None:
        """Update the session from the process's latest `Hello`."""
        self.role, self.job, self.rank = hello.role, hello.job, hello.rank
        self.world_size, self.epoch, self.step = hello.world_size, hello.epoch, hello.step
        self.facts, self.environment, self.program = hello.facts, hello.environment, hello.program
        self.seat = replace(hello.seat, container=_container(hello.roots))
        self.buddy_of, self.protection, self.following = hello.ward, hello.protection, hello.following
        self.gpus = self.gpus or hello.gpus
        self.runner = hello.runner
        if hello.role == "rank":
            self.state = hello.state or "training"

    @property
    def connected(self) -> bool:
        return self.writer is not None

    @property
    def ended(self) -> bool:
        return self.state in ("finished", "lost")

    def share_last_steps(self) -> FileIO:
        """Return new memory for the process's last step reports. Raises `OSError`."""
        self.close_last_steps()
        self._last_steps = last_steps.create()
        return FileIO(os.dup(self._last_steps.fileno()), "r+")

    def close_last_steps(self) -> None:
        if self._last_steps is not None:
            self._last_steps.close()
            self._last_steps = None

    def unsent_steps(self) -> list[Progress]:
        """Return what the process has reported after its last message. Raises `OSError`."""
        reports = last_steps.read(self._last_steps) if self._last_steps else []
        marks = [_mark(entry) for _, entry in reports]
        unsent = reports[marks.index(self._newest) + 1 :] if self._newest in marks else reports
        return [
            Progress(self.job, self.rank, epoch, [entry for _, entry in same], self.split)
            for epoch, same in itertools.groupby(unsent, key=lambda report: report[0])
        ]

    def expect_again(self, messages: list[Progress]) -> None:
        """Have `advance` pass over these steps, which a process that lives sends once it has reconnected."""
        self._read_ahead = {_mark(entry) for message in messages for entry in message.entries}

    def advance(self, entries: list[StepEntry]) -> list[StepEntry]:
        """Record finished steps, and return those that are new."""
        entries = [entry for entry in entries if _mark(entry) not in self._read_ahead]
        for entry in entries:
            self._newest = _mark(entry)
            self.steps_s.append(entry.step_s)
            self.startup_s = entry.startup_s or self.startup_s
            self.step, self.t_step_unix_s = entry.step, entry.t_unix_s
            self.loss = entry.loss if entry.loss is not None else self.loss
        return entries

    def as_rank(self) -> RankStatus:
        """Return the session as an entry of `NodeStatus.ranks`."""
        return RankStatus(
            job=self.job,
            rank=self.rank,
            world_size=self.world_size,
            session=self.id,
            pid=self.pid,
            epoch=self.epoch,
            step=self.step,
            connected=self.connected,
            state=self.state,
            ward=self.buddy_of,
            t_step_unix_s=self.t_step_unix_s,
            step_s_median=statistics.median(self.steps_s) if self.steps_s else 0.0,
            loss=self.loss,
            no_loss=_no_loss(self.loss),
            gpus=self.gpus,
            digests=self.digests,
            protection=self.protection,
            seat=self.seat,
            owner=self.owner,
            stopped_unix_s=self.stopped_unix_s,
            split=self.split,
            startup_s=self.startup_s,
        )

    def as_runner(self) -> RunnerStatus:
        """Return the session as an entry of `NodeStatus.runners`."""
        assert self.runner is not None
        own = {"id": self.id, "job": self.job, "pid": self.pid, "owner": self.owner}
        seat = replace(self.runner.seat, container=self.seat.container)
        gpus = self.gpus or self.runner.gpus
        return replace(self.runner, **own, seat=seat, gpus=gpus, connected=self.connected, gone=self.ended)

    def as_spare(self) -> SpareStatus:
        """Return the session as an entry of `NodeStatus.spares`."""
        return SpareStatus(
            session=self.id,
            pid=self.pid,
            connected=self.connected,
            state=self.state,
            facts=self.facts,
            environment=self.environment,
            following=self.following,
            seat=self.seat,
            gpus=self.gpus,
            owner=self.owner,
        )


class SessionTable:
    """All sessions of the node."""

    def __init__(self, accounts: Accounts, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock = clock
        self.accounts = accounts
        self._by_id: dict[str, Session] = {}

    def locate_gpus(self, index_of: Callable[[str, str], int | None], users: Mapping[int, list[int]]) -> None:
        """Replace the sessions' guesses by the driver's indices: in a cgroup, every job counts from 0.

        `users` has the pids that the driver lists for each GPU. A runner has the GPUs of those below it.
        """
        runners = {s.pid: s for s in self._by_id.values() if s.role == "runner" and s.connected}
        used: dict[int, set[int]] = {}
        for number, pids in users.items() if runners else ():
            for runner_pid in runners.keys() & {above for pid in pids for above in lineage(pid)}:
                used.setdefault(runner_pid, set()).add(number)
        for runner_pid, indices in used.items():
            # A rank may leave an idle context on GPU 0 too, which is then another's own.
            others_own = [other for pid, other in used.items() if pid != runner_pid and len(other) == 1]
            runners[runner_pid].gpus = sorted(indices.difference(*others_own) or indices)
        for session in self._by_id.values():
            if (gpu := session.seat.gpu) and (index := index_of(gpu.uuid, gpu.pci)) is not None:
                session.gpus = [index]

    def last_user(self, gpus: list[int], guest: int | None = None) -> Gpu | None:
        """Return how a user's latest process on these GPUs saw its own."""
        return next((s.seat.gpu for s in reversed(self._sessions_of(guest)) if s.gpus == gpus), None)

    def _sessions_of(self, guest: int | None) -> list[Session]:
        return [session for session in self._by_id.values() if session.guest == guest]

    def ranks(self) -> list[RankStatus]:
        """Return this node's live and ended ranks, sorted by job and rank."""
        found = [session.as_rank() for session in self._by_id.values() if session.role == "rank"]
        live = {(rank.job, rank.rank) for rank in found if rank.connected}  # before its runner has heard
        runners = self.runners()
        by_process = {runner.process: runner for runner in runners}
        found = [with_restarts(r, by_process[r.session]) if r.session in by_process else r for r in found]
        others = filter(None, map(sessionless_rank, runners))
        found += [rank for rank in others if (rank.job, rank.rank) not in live]
        return sorted(found, key=lambda rank: (rank.job, rank.rank, rank.session))

    def runners(self) -> list[RunnerStatus]:
        """Return the runners, with those that have exited lately."""
        since_s = self.clock.monotonic_s() - GONE_RUNNER_S
        found = (s for s in self._by_id.values() if s.role == "runner")
        return [s.as_runner() for s in found if s.connected or s.lost_since_s > since_s]

    def account_of(self, session: Session) -> Account:
        return self.accounts.of(session.guest, session.socket)

    def spares(self) -> list[SpareStatus]:
        """Return the live spares."""
        found = [s.as_spare() for s in self._by_id.values() if s.role == "spare" and not s.ended]
        return sorted(found, key=lambda spare: spare.session)

    def get(self, session: str) -> Session:
        """Return a session that has not ended. Raises `SessionLost`."""
        found = self._by_id.get(session)
        if found is None or found.ended:
            raise SessionLost(f"session {session} is not running on this node; check the node's status")
        return found

    def parked_by(self, pid: int, task: str = "") -> Session | None:
        """Return the live spare with this pid, or below the wrapper of this task."""
        spares = (s for s in self._by_id.values() if s.role == "spare" and not s.ended)
        return next((s for s in spares if s.pid == pid or "" != task == s.seat.task), None)


def progress_record(message: Progress, entry: StepEntry, world_size: int) -> dict[str, Any]:
    """Return the telemetry record of one step."""
    values: dict[str, Any] = {
        "job": message.job,
        "rank": message.rank,
        "epoch": message.epoch,
        "step": entry.step,
        "loss": entry.loss,
        "step_s": entry.step_s,
        "grad_norm": entry.grad_norm,
        "world_size": world_size,
    }
    if entry.loss is not None and not math.isfinite(entry.loss):  # in JSON it is null, as no loss is
        values["no_loss"] = str(entry.loss)
    if entry.checkpoint_s:
        values["checkpoint_s"] = entry.checkpoint_s
    if entry.startup_s:
        values["startup_s"] = entry.startup_s
    return values


def _mark(entry: StepEntry) -> tuple[int, float]:
    """Tell a step from all others, also from its own repeat."""
    return entry.step, entry.t_unix_s


def _container(roots: list[str]) -> str:
    """Return `Seat.container`."""
    own = root_folder()
    if roots[:1] in ([], [own]):
        return ""
    return "around" if roots[1:] == [own] else "inside"


def _no_loss(loss: float | None) -> str:
    return "none" if loss is None else "" if math.isfinite(loss) else str(loss)


def _with_runners_word(protection: Protection, runner: RunnerStatus) -> Protection:
    restarts = Restarts(runner.restarts, runner.restarts_max, runner.attempt, runner.sizes)
    level, why = runner.level.in_effect if runner.level else ("", "")
    doubts = [*dict.fromkeys([*protection.doubts, *(runner.level.report.doubts if runner.level else ())])]
    return replace(
        protection, restarts=restarts, level=protection.level or level, level_why=why, doubts=doubts
    )


def with_restarts(rank: RankStatus, runner: RunnerStatus) -> RankStatus:
    """Add what only the runner above a rank's process knows."""
    return replace(rank, protection=_with_runners_word(rank.protection, runner))


def sessionless_rank(runner: RunnerStatus) -> RankStatus | None:
    """Return the rank of a runner whose command has no session to report itself."""
    if runner.process or runner.rank < 0 or (runner.gone and runner.state in ("cancelled", "ended")):
        return None
    runs = runner.state in ("running", "cancelled") and not runner.gone
    step, loss = runner.activity.step, runner.activity.loss
    report = runner.level.report if runner.level else LevelReport()
    # Megatron-LM leaves a NaN out of its line. A framework's callback may just not know the loss.
    is_left_out = bool(step) and loss is None and not report.step
    return RankStatus(
        job=runner.job,
        rank=runner.rank,
        world_size=runner.world_size,
        session=runner.id,
        pid=runner.pid,
        epoch=0,
        step=step,
        loss=loss,
        no_loss="" if is_left_out else _no_loss(loss),
        connected=runs and runner.connected,
        state="training" if runs else "finished" if runner.state == "finished" else "lost",
        gpus=runner.gpus,
        protection=_with_runners_word(Protection(sessionless=True, trouble=report.trouble), runner),
        seat=runner.seat,
        owner=runner.owner,
        split=runner.activity.split,
    )
