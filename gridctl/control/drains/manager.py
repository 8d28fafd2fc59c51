"""Follow the drains of nodes that hold ranks. It never changes a node in the scheduler."""

import asyncio
import secrets
import time
from collections.abc import Sequence

from gridctl.control.drains import records
from gridctl.control.drains.events import DrainEvents
from gridctl.control.drains.guard import Guard
from gridctl.control.drains.mover import Mover
from gridctl.control.drains.notices import Notices
from gridctl.control.drains.situations import situations
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.manager import Schedulers
from gridctl.control.services import Service, run_forever
from gridctl.model.cluster.drains import NODE_DRAINED, Drain
from gridctl.model.cluster.scheduler import KUBERNETES, SchedulerNode
from gridctl.model.fleet import Job
from gridctl.runbook import lifetimes
from gridctl.runbook.drains.course import describe, describe_batch_host, next_state, title_of

_PAUSE_S = 1.0


class DrainManager:
    """One per controller. Guard and mover have a task each, so that a slow plan delays no deadline."""

    def __init__(
        self,
        fleet: FleetState,
        runs: RunManager,
        autopilot: Autopilot,
        schedulers: Schedulers,
        notices: Notices,
    ) -> None:
        self._fleet, self._guard, self._notices = fleet, Guard(fleet), notices
        self._events = DrainEvents(fleet)
        self._mover = Mover(fleet, runs, autopilot, schedulers, self._guard)
        self._tasks: list[asyncio.Task[None]] = []

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        fleet, drains = self._fleet, self._fleet.state.waiting_drains.by_node
        if not (fleet.config.slurm or fleet.config.kubernetes or fleet.notices.entries or drains):
            return
        services = [
            Service("guarding the pods of ranks", self._guard.sync),
            Service("moving ranks off drained nodes", self._mover.tick),
            Service("telling Kubernetes why drains wait", self._events.tick),
        ]
        self._tasks = self._tasks or [asyncio.create_task(run_forever([s], _PAUSE_S)) for s in services]
        policy = fleet.policy.drains
        for name, now in situations(fleet, self._guard.nodes()).items():
            drain = drains.get(name)
            state = next_state(drain, now, time.time(), policy.deadline_s)
            if state == "begun" and now.entry and policy.enabled:
                drain = self._new(now.entry)
            if drain is None:
                continue
            guarded = drain.scheduler == KUBERNETES
            if state and not (state == "expired" and guarded and fleet.read_only):
                records.enter(fleet.state, drain, state, describe(drain, state, policy.deadline_s))
            if guarded and drain.incident and (why := fleet.read_only or self._guard.problem):
                text = f"this controller cannot set or lift disruption budgets: {why}"
                records.note_once(fleet.state, drain, f"budgets {bool(fleet.read_only)}", text)
            if drain.incident and name in drains:
                self._free_batch_host(drains[name], now.hosted)

    def _free_batch_host(self, drain: Drain, hosted: Sequence[Job]) -> None:
        fleet = self._fleet
        for job in hosted:
            home = lifetimes.allocation_of(job, fleet.allocations)
            requeues = lifetimes.resumes_by_itself(job) and home is not None and home.may_requeue
            text = describe_batch_host(drain.node, job.name, requeues=requeues)
            records.note_once(fleet.state, drain, f"batch {job.name}", text)
            is_armed = not fleet.state.rollout.why_not_armed(fleet.policy, job.name, {drain.node})
            is_ready = job.state == "training" and lifetimes.takes_checkpoints(job)
            if drain.expired and requeues and is_armed and is_ready and not fleet.read_only:
                self._notices.stop(job, f"its batch script must leave {drain.node}, which is being drained")

    async def close(self) -> None:
        while pending := [task for task in self._tasks if task.cancel()]:  # an HTTP client may swallow it
            await asyncio.wait(pending, timeout=0.1)

    def _new(self, entry: SchedulerNode) -> Drain:
        """An incident is open already if the last controller ended between two records."""
        incidents = self._fleet.state.incidents.open()
        known = (i.id for i in incidents if (i.kind, i.node) == (NODE_DRAINED, entry.name))
        return Drain(
            node=entry.name,
            scheduler=entry.scheduler,
            incident="" if entry.ours else next(known, f"i-{secrets.token_hex(4)}"),
            title=title_of(entry),
            since_unix_s=time.time(),
        )
