"""Dispatch operations: check, journal, run, journal the result. One event loop orders them all."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import replace

from gridagent.common.log_level import trace_log
from gridagent.errors import OpFailed, Refused
from gridagent.job.ports import Clock
from gridagent.node.ops import Effect
from gridagent.node.ops.freeze import Freezes
from gridagent.node.ops.lease import Lease
from gridagent.node.ops.oplog import OpLog, OpRecord, args_digest
from gridagent.node.ops.progress import EXTENDING, OpProgress
from gridagent.node.telemetry.spool import Spool
from gridagent.wire import OPERATION_S_MAX, OpRequest, OpStatus

#: A run that is inactive on this node for this long loses its hold on it.
HOLD_S = 900.0
#: The caller of an operation that progress extends gets its status after this long, and asks again.
_STATUS_S = 2.0

#: How many ended runs are remembered, to refuse their late calls.
ENDED_RUNS_MAX = 256
#: These release a run's hold on the node.
ENDS_RUN = frozenset({"handover.release", "handover.retire", "handover.abort", "run.end"})
#: Allowed without a lease, during another run, and while frozen.
READ_ONLY = frozenset(
    {
        "job.describe",
        "runner.stacks",
        "runner.look",
        "evidence.collect",
        "snapshot.list",
        "rehearsal.check",
        "rehearsal.read",
    }
)
#: These touch no rank and must not delay a recovery: allowed without a lease and during another run.
LEASE_FREE = READ_ONLY | {"checkpoint.offer", "checkpoint.verify", "checkpoint.drop"}
LEASE_FREE |= {"node.purge"}  # only on a cordoned node without ranks
LEASE_FREE |= {"rehearsal.pace", "rehearsal.clear", "rehearsal.end"}  # only the rehearsal's own processes
LEASE_FREE |= {"runner.roster", "runner.park"}  # every controller would send the same
LEASE_FREE |= {
    "test.listen",
    "test.run",
    "test.end",
    "runner.begin",
}  # a test gives way, and a runner begins once
LEASE_FREE |= {"job.preempt", "job.start"}  # a scheduler does not wait for another run
LEASE_FREE |= {"job.seal", "spare.offer", "spare.lend"}  # for a plan; the agent lends no GPU twice
#: A restore waits for its ranks, which may be hung. That must not keep anybody from ending them.
_RESTORES = frozenset({"checkpoint.load", "job.load_slots", "job.probe", "job.resume"})
_ENDS_RANKS = frozenset({"runner.stop", "runner.end"})


class Hold:
    """The run that holds the node, from its first handover operation until it releases it or times out."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.run = ""
        self._until_s = 0.0
        self._ended_runs: deque[str] = deque(maxlen=ENDED_RUNS_MAX)  #: runs that have ended

    def update(self, entry: OpRecord, age_s: float = 0.0, *, ended: bool = False) -> None:
        """Update the hold when an operation is accepted, and with `ended` when it has ended.

        An operation that ends after its run released the node (a join that outlives the abort) does not
        reacquire it.
        """
        kind, run = entry.request.kind, entry.request.run
        if kind == "run.end" and entry.status.state == "done":
            self._ended_runs.append(run)
        if ended and self.run != run:
            return
        if kind in ENDS_RUN:
            if entry.status.state == "done" and self.run == run:
                self.run = ""
        elif kind.startswith("handover.") or kind == "node.reset":
            self.run = run
            self._until_s = self._clock.monotonic_s() + HOLD_S - age_s

    def check(self, request: OpRequest, running: Iterable[OpRecord]) -> None:
        """Raise `Refused` if another run holds the node, or if this run has ended.

        A call that was in flight when its run was rolled back must not reacquire the node.
        """
        if request.kind == "run.end":
            return
        if (
            request.run in self._ended_runs
            and (request.kind.startswith("handover.") or request.kind == "node.reset")
            and request.kind not in ENDS_RUN
        ):
            raise Refused("run-over", f"run {request.run} has released this node; make a new plan")
        others = [e for e in running if e.request.run != request.run and e.request.kind not in LEASE_FREE]
        # These wait for a peer, which may be hung or gone. They must not keep the next run off the node.
        waits: tuple[str, ...] = ("handover.startup", "handover.shadow", "handover.join", "handover.rejoin")
        waits += ("handover.prove", "runner.checkpoint")
        others = [e for e in others if not (e.request.kind in waits and e.request.run in self._ended_runs)]
        if request.kind in _ENDS_RANKS:
            others = [e for e in others if e.request.kind not in _RESTORES]
        held = self.run if self._clock.monotonic_s() < self._until_s else ""
        if others or held not in ("", request.run):
            run = others[0].request.run if others else held
            text = f"run {run} holds this node; wait for it to finish, abort it, or end it with run.end"
            raise Refused("busy", text, held_by=run)


class RunEnd:
    """run.end: release the run's hold on the node, and call each of `forget` with the run's id."""

    def __init__(self, *forget: Callable[[str], None]) -> None:
        self._forget = forget

    def check(self, request: OpRequest) -> None:
        """Accept any request."""

    async def run(self, request: OpRequest) -> Any:
        """Drop what was kept for the run. `Hold.update` reacts to the operation's completion."""
        for forget in self._forget:
            forget(request.run)
        return {}


class Dispatcher:
    """Runs the node's operations. `effects` maps each kind to its implementation."""

    def __init__(
        self,
        log: OpLog,
        lease: Lease,
        freezes: Freezes,
        spool: Spool,
        effects: dict[str, Effect],
        *,
        allow_damage: bool,
    ) -> None:
        self._log, self._lease, self._freezes, self._spool = log, lease, freezes, spool
        self._effects = {"run.end": RunEnd(), **effects}
        self._allow_damage = allow_damage
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._progress: dict[str, OpProgress] = {}  #: of the running operations
        self._hold = Hold(log.clock)
        self._stopping = False
        now_unix_s = log.clock.unix_s()
        for entry in log.entries.values():
            last_unix_s = max(entry.status.t_unix_s, entry.t_end_unix_s)
            self._hold.update(entry, max(0.0, now_unix_s - last_unix_s))  # the clock may have been set back

    @property
    def running(self) -> str:
        """The id of a running operation, or ""."""
        return next(iter(self._tasks), "")

    async def submit(self, request: OpRequest, actor: str, jobs: set[str]) -> OpStatus:
        """Run the operation, or wait for the existing one with this id, and return its status.

        `jobs` are all jobs that it affects. Raises `Refused`, in which case nothing was done.
        """
        known = self._log.entries.get(request.id)
        wait_s = _STATUS_S if request.extends else OPERATION_S_MAX
        if known:
            first = (known.request.kind, known.request.run, known.sha256)
            if first != (request.kind, request.run, args_digest(request)):
                raise Refused(
                    "bad-request", f"the id {request.id} was used for another operation; use a new id"
                )
            return await self.wait(request.id, wait_s)
        self._check(request, jobs)
        entry = self._log.accept(request, actor)
        self._hold.update(entry)
        self._publish_status(entry, actor)
        self._tasks[request.id] = asyncio.ensure_future(self._execute(entry, actor))
        return await self.wait(request.id, wait_s)

    async def wait(self, op: str, wait_s: float) -> OpStatus:
        """Return an operation's status once it has ended or `wait_s` has passed. Raises `Refused`."""
        entry = self._log.entries.get(op)
        if entry is None:
            raise Refused("not-found", f"operation {op!a} was never accepted on this node")
        task = self._tasks.get(op)
        if task:
            await asyncio.wait([task], timeout=wait_s)
        if entry.request.extends and (progress := self._progress.get(op)):
            return replace(entry.status, left_s=progress.left_s, progress=progress.text)
        return entry.status

    async def stop(self, timeout_s: float) -> None:
        """Refuse new operations and wait up to `timeout_s` for the running ones."""
        self._stopping = True
        if self._tasks:
            await asyncio.wait(list(self._tasks.values()), timeout=timeout_s)

    def _check(self, request: OpRequest, jobs: set[str]) -> None:
        effect = self._effects.get(request.kind)
        if self._stopping:
            raise Refused("stopping", "this agent is shutting down; try again when it is back")
        if effect is None:
            raise Refused("unknown-op", f"this agent version does not support operation {request.kind!a}")
        if not (request.id and request.run):
            raise Refused("bad-request", "an operation needs an id and a run")
        if not 0 < request.deadline_s <= OPERATION_S_MAX:  # also NaN
            raise Refused("bad-request", f"deadline_s must be between 0 and {OPERATION_S_MAX:.0f}")
        if request.args.get("damage") and not self._allow_damage:
            raise Refused(
                "forbidden",
                "fault injection is for drills only: this agent was not started with --allow-damage",
            )
        if request.kind not in LEASE_FREE:
            self._lease.check(request.holder, request.fence)
        if request.kind not in READ_ONLY:
            self._freezes.check(request.kind, jobs)
        if request.kind not in LEASE_FREE:
            self._hold.check(request, [self._log.entries[op] for op in self._tasks])
        effect.check(request)

    async def _execute(self, entry: OpRecord, actor: str) -> None:
        request = entry.request
        value: Any = None
        error = ""
        progress = self._progress[request.id] = OpProgress(request.deadline_s)
        EXTENDING.set(progress if request.extends else None)
        try:
            async with progress.timeout:
                value = await self._effects[request.kind].run(request)
        except TimeoutError:
            error = f"{request.kind} timed out after {progress.allowed_s:.1f} s"
        except (OpFailed, OSError) as failure:
            trace_log.debug("operation %s failed", request.id, exc_info=True)
            error = str(failure) or type(failure).__name__
        except Exception as failure:
            trace_log.debug("operation %s failed", request.id, exc_info=True)
            error = f"{request.kind} failed inside the agent: {failure!r}; please report it"
        del self._progress[request.id]
        self._log.end(entry, actor, error=error, value=value)
        self._hold.update(entry, ended=True)
        self._publish_status(entry, actor)
        del self._tasks[request.id]

    def _publish_status(self, entry: OpRecord, actor: str) -> None:
        request, status = entry.request, entry.status
        # Not its arguments or its value, which may hold keys.
        state = f"{status.state}: {status.error}" if status.error else status.state
        trace_log.info("operation %s (%s) of run %s is %s", request.id, request.kind, request.run, state)
        about = {"id": request.id, "kind": request.kind, "run": request.run, "job": request.job}
        self._spool.append("op", {**about, "state": status.state, "error": status.error, "actor": actor})
