"""Follow the drains of nodes that hold ranks. It never changes a node in the scheduler."""

import asyncio
from collections.abc import Sequence

from gridctl.common.tasks import end_tasks
from gridctl.control.drains.guard import Guard
from gridctl.control.drains.mover import Mover, enter, note_once
from gridctl.control.drains.notices import Notices
from gridctl.control.drains.situations import situations
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.manager import Schedulers
from gridctl.control.services import Service, run_forever
from gridctl.model.cluster.drains import NODE_DRAINED, Drain
from gridctl.model.cluster.scheduler import KUBERNETES, NOTICE, SchedulerNode
from gridctl.model.fleet import Job
from gridctl.ports.kubernetes import reports
from gridctl.runbook import lifetimes
from gridctl.runbook.drains.course import describe, describe_batch_host, next_state, title_of

REASON = "GridctlDrainWaits"
_PAUSE_S = 1.0


class DrainEvents:
    """Posts the newest note of a drain's incident as an event of its node.

    It tells whoever drains a node why that waits: `kubectl drain` names only the disruption budget.
    """

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._posted: dict[str, int] = {}  #: incident -> the note's place in the journal

    async def tick(self) -> None:
        """Raises like `Kube`."""
        fleet = self._fleet
        drains = [d for d in fleet.state.waiting_drains.by_node.values() if d.scheduler == KUBERNETES]
        self._posted = {d.incident: self._posted.get(d.incident, 0) for d in drains}
        for drain in drains:
            incident, node = fleet.state.incidents.get(drain.incident), fleet.kubernetes.nodes.get(drain.node)
            if not (incident and node) or fleet.read_only:
                continue
            note = next((entry for entry in reversed(incident.timeline) if entry.kind == "note"), None)
            is_moving = not set(incident.runs).isdisjoint(fleet.state.unfinished_runs())
            if note and note.seq != self._posted[drain.incident] and not is_moving:
                text = f"{note.what[:900]}. See `gridctl incident show {incident.id}`"
                event = reports.event_about(
                    node, REASON, text, warning=True, occasion=f"{incident.id} {note.seq}"
                )
                fleet.checks.may_act()
                await reports.post_event(fleet.kubernetes.client, event)
                self._posted[drain.incident] = note.seq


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
            state = next_state(drain, now, fleet.clock.unix_s(), policy.deadline_s)
            if state == "begun" and now.entry and policy.enabled:
                drain = self._new(now.entry)
            if drain is None:
                continue
            guarded = drain.scheduler == KUBERNETES
            if state and not (state == "expired" and guarded and fleet.read_only):
                enter(fleet.state, drain, state, describe(drain, state, policy.deadline_s))
            if guarded and drain.incident and (why := fleet.read_only or self._guard.problem):
                text = f"this controller cannot set or lift disruption budgets: {why}"
                note_once(fleet.state, drain, f"budgets {bool(fleet.read_only)}", text)
            if drain.incident and name in drains:
                self._free_batch_host(drains[name], now.hosted)

    def _free_batch_host(self, drain: Drain, hosted: Sequence[Job]) -> None:
        fleet = self._fleet
        for job in hosted:
            home = lifetimes.allocation_of(job, fleet.allocations)
            requeues = lifetimes.resumes_by_itself(job) and home is not None and home.may_requeue
            text = describe_batch_host(drain.node, job.name, requeues=requeues)
            note_once(fleet.state, drain, f"batch {job.name}", text)
            is_armed = not fleet.state.rollout.why_not_armed(fleet.policy, job.name, {drain.node})
            is_ready = job.state == "training" and lifetimes.takes_checkpoints(job)
            if drain.expired and requeues and is_armed and is_ready and not fleet.read_only:
                self._notices.stop(job, f"its batch script must leave {drain.node}, which is being drained")

    def end_notices(self) -> None:
        """End the drains of a job that has ended. No controller is left to see its ranks go."""
        state = self._fleet.state
        for drain in list(state.waiting_drains.by_node.values()):
            if drain.scheduler == NOTICE:
                enter(state, drain, "vacated", describe(drain, "vacated", 0.0))

    async def close(self) -> None:
        await end_tasks(*self._tasks)

    def _new(self, entry: SchedulerNode) -> Drain:
        """An incident is open already if the last controller ended between two records."""
        incidents = self._fleet.state.incidents.open()
        known = (i.id for i in incidents if (i.kind, i.node) == (NODE_DRAINED, entry.name))
        return Drain(
            node=entry.name,
            scheduler=entry.scheduler,
            incident="" if entry.ours else next(known, self._fleet.state.new_id("i")),
            title=title_of(entry),
            since_unix_s=self._fleet.clock.unix_s(),
        )
