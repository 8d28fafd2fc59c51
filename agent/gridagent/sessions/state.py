"""What the agent knows about one of its node's ranks or spares."""

import asyncio
import math
import statistics
from collections import deque

from msgspec.structs import replace

from gridagent.users.rights import guest_uid
from gridagent.wire import Hello, Owner, Protection, RankStatus, SpareStatus, StepEntry
from gridagent.wire.protection import Restarts
from gridagent.wire.runner import RunnerStatus

MEDIAN_STEPS = 50


class Session:
    """One training process or parked spare."""

    def __init__(self, hello: Hello, pid: int, owner: Owner | None = None) -> None:
        self.owner = owner
        self.guest = guest_uid(owner)  #: its uid, unless that is root's or the agent's
        self.id = hello.session
        self.pid = pid
        self.writer: asyncio.StreamWriter | None = None
        self.lost_since_s = 0.0
        self.steps_s: deque[float] = deque(maxlen=MEDIAN_STEPS)
        self.t_step_unix_s = 0.0
        self.loss: float | None = None
        self.gpus: list[int] = []
        self.digests: dict[str, str] = {}
        self.state = "parked"
        self.stopped_unix_s = 0.0
        self.apply_hello(hello)

    def apply_hello(self, hello: Hello) -> None:
        """Update the session from the process's latest `Hello`."""
        self.role, self.job, self.rank = hello.role, hello.job, hello.rank
        self.world_size, self.epoch, self.step = hello.world_size, hello.epoch, hello.step
        self.facts, self.environment, self.seat = hello.facts, hello.environment, hello.seat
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

    def advance(self, entries: list[StepEntry]) -> None:
        """Record finished steps."""
        for entry in entries:
            self.steps_s.append(entry.step_s)
            self.step, self.t_step_unix_s = entry.step, entry.t_unix_s
            self.loss = entry.loss if entry.loss is not None else self.loss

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
        )

    def as_runner(self) -> RunnerStatus:
        """Return the session as an entry of `NodeStatus.runners`."""
        assert self.runner is not None
        own = {"id": self.id, "job": self.job, "pid": self.pid, "owner": self.owner}
        return replace(self.runner, **own, connected=self.connected, gone=self.ended)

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


def _no_loss(loss: float | None) -> str:
    return "none" if loss is None else "" if math.isfinite(loss) else str(loss)


def _restarts_of(runner: RunnerStatus) -> Restarts:
    return Restarts(runner.restarts, runner.restarts_max, runner.attempt)


def with_restarts(rank: RankStatus, runner: RunnerStatus) -> RankStatus:
    """Add what only the runner above a rank's process knows."""
    protection = replace(rank.protection, restarts=_restarts_of(runner))
    return replace(rank, protection=protection)


def sessionless_rank(runner: RunnerStatus) -> RankStatus | None:
    """Return the rank of a runner whose command has no session to report itself."""
    if runner.process or runner.rank < 0 or (runner.gone and runner.state in ("cancelled", "ended")):
        return None
    runs = runner.state in ("running", "cancelled") and not runner.gone
    step, loss = runner.activity.step, runner.activity.loss
    return RankStatus(
        job=runner.job,
        rank=runner.rank,
        world_size=runner.world_size,
        session=runner.id,
        pid=runner.pid,
        epoch=0,
        step=step,
        loss=loss,
        no_loss="" if step and loss is None else _no_loss(loss),  # Megatron-LM leaves a NaN out of its line
        connected=runs and runner.connected,
        state="training" if runs else "finished" if runner.state == "finished" else "lost",
        gpus=runner.gpus,
        protection=Protection(sessionless=True, restarts=_restarts_of(runner)),
        seat=runner.seat,
        owner=runner.owner,
    )
