"""Keep the view of the configured schedulers current, and their drains in step with gridctl's cordons."""

import asyncio
import logging
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.interface import Scheduler, apply
from gridctl.control.scheduler.kubernetes import KubernetesScheduler, evict_idle
from gridctl.control.scheduler.slurm import SlurmScheduler
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.journal.state import POLICY
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.scheduler import ACTIONS, KUBERNETES, SLURM, Allocation, SchedulerNode, Workload
from gridctl.model.plans import Gate
from gridctl.model.records import Audit, MirrorAudit
from gridctl.ports.slurm import Slurm
from gridctl.runbook.scheduling import SchedulerView, reason_of

#: Interval for polling Slurm's nodes, and for retrying a cordon that a scheduler does not show yet.
_POLL_S = 15.0

log = logging.getLogger("gridctl.control")


@dataclass
class _Sync:
    """Each scheduler has its own, so that one that hangs does not hold up the other."""

    task: asyncio.Task[None] | None = None
    due: dict[str, object] = field(default_factory=dict)  #: node -> what warrants a new try if it changes
    next_s: float = 0.0
    error: str = ""


class Schedulers:
    """One per controller."""

    def __init__(self, fleet: FleetState) -> None:
        self._fleet = fleet
        self._syncs: dict[str, _Sync] = defaultdict(_Sync)
        #: scheduler -> held from the read before a change until the change is made
        self.locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def poll_now(self) -> SchedulerView:
        """Read all nodes now. Raises as a `Scheduler` does."""
        views = [await self._read(scheduler) for scheduler in self._configured()]
        return SchedulerView.joined([*views, self._fleet.notices])

    async def allocations(self, ids: set[str]) -> list[Allocation]:
        """Read these Slurm jobs and Kubernetes Jobs now. Raises as a `Scheduler` does."""
        known = self._fleet.allocations
        return [found for one in self._asked_about_jobs() for found in await one.allocations(ids, known)]

    async def survey(self, about: str = "") -> tuple[SchedulerView, list[Workload]]:
        """Read nodes and workloads now, all or `about` one node. Raises `Refused` or `ConfigError`."""
        views = []
        workloads = []
        for scheduler in self._configured():
            try:  # nodes first: nothing starts on a node that was seen drained
                views.append(await self._read(scheduler, about))
                workloads += await scheduler.workloads(about)
            except NoResponse as error:
                raise Refused(scheduler.away_code, str(error)) from error
        return SchedulerView.joined(views), workloads

    async def evict_idle(self, node: str, uids: list[str], gate: Gate, incident: str) -> None:
        """Evict pods for one node at a time, since a Job's limit of failures holds for all of them."""
        async with self.locks[KUBERNETES]:
            await evict_idle(self._fleet, node, uids, gate, incident)

    def problem(self, scheduler: str) -> str:
        """Return why the last attempt to mirror cordons failed, or ""."""
        return self._syncs[scheduler].error

    async def tick(self) -> None:
        fleet = self._fleet
        for scheduler in self._configured():
            sync = self._syncs[scheduler.name]
            view = fleet.scheduling
            if sync.task and not sync.task.done():
                continue
            due: dict[str, object] = {
                name: (node.status.cordon_owner, [seen.closed for seen in view.of(name)])
                for name, node in fleet.nodes.items()
                if node.status and is_due(fleet, scheduler.name, name) and not fleet.read_only
            }
            if due != sync.due or fleet.clock.monotonic_s() > sync.next_s:
                sync.due = due
                sync.next_s = fleet.clock.monotonic_s() + _POLL_S
                sync.task = asyncio.create_task(self._sync(scheduler, sync))

    async def close(self) -> None:
        await cancel_all(*(sync.task for sync in self._syncs.values()))

    def _configured(self) -> list[Scheduler]:
        """Return the schedulers whose nodes gridctl reads and drains."""
        slurm = self._fleet.config.slurm
        ignores_slurm = slurm is not None and not slurm.manage_nodes
        return [one for one in self._asked_about_jobs() if not (one.name == SLURM and ignores_slurm)]

    def _asked_about_jobs(self) -> list[Scheduler]:
        fleet = self._fleet
        found: list[Scheduler] = [SlurmScheduler(Slurm(fleet.config.slurm))] if fleet.config.slurm else []
        if fleet.config.kubernetes:
            found.append(KubernetesScheduler(fleet.kubernetes, fleet.role.check_leads))
        return found

    async def _read(self, scheduler: Scheduler, about: str = "") -> SchedulerView:
        if not isinstance(scheduler, SlurmScheduler):  # a watch keeps the fleet's copy current
            return await scheduler.view(about)
        try:
            self._fleet.slurm = await scheduler.view()
        except GridctlError as error:
            self._fleet.slurm = self._fleet.slurm.stale(str(error))
            raise
        return self._fleet.slurm

    async def _sync(self, scheduler: Scheduler, sync: _Sync) -> None:
        problem = ""
        try:
            view = await self._read(scheduler) if scheduler.name == SLURM else self._fleet.scheduling
            for name in sorted(filter(view.of, sync.due)):
                try:
                    async with self.locks[scheduler.name]:
                        await mirror(self._fleet, scheduler, name)
                except Refused as error:  # perhaps only for this node
                    problem = str(error)
        except Exception as error:
            problem = str(error)
        if problem not in ("", sync.error):
            cordons = compress(sync.due) or "none"
            log.warning("cannot sync with %s (cordons: %s): %s", scheduler.name, cordons, problem)
        sync.error = problem


def is_due(fleet: FleetState, scheduler: str, name: str) -> bool:
    """Return whether the node's cordon, or its end, has yet to be mirrored."""
    node = fleet.nodes.get(name)
    drain = fleet.state.drains.get(scheduler, name)
    if not (node and node.reachable and node.status):
        return False
    if node.status.cordon_owner == "gridctl":
        return drain is None or drain.state != "done"
    return drain is not None


async def mirror(fleet: FleetState, scheduler: Scheduler, name: str) -> None:
    """Drain or resume the node, if that is still due once the scheduler has answered.

    Each cordon is mirrored only once, so an operator's resume in the scheduler is kept.
    """
    node = await scheduler.node(name)
    if node and is_due(fleet, scheduler.name, name) and (status := fleet.nodes[name].status):
        if status.cordon_owner == "gridctl":
            await _drain(fleet, scheduler, node, status.cordon_reason)
        else:
            await _resume(fleet, scheduler, node)


async def _drain(fleet: FleetState, scheduler: Scheduler, node: SchedulerNode, why: str) -> None:
    runs = [run.id for run in fleet.state.run_outlines.values() if run.plan.node == node.name]
    last = fleet.state.run(runs[-1]) if runs else None
    who, incident = (last.who, last.incident) if last else (POLICY, "")
    gate = Gate(who=who, reason=f"cordoned: {why}")
    reason = reason_of(who, gate.reason, incident)
    begun = fleet.state.drains.get(scheduler.name, node.name)
    what = ACTIONS[scheduler.name][0]
    text = f"{node.name}: no new jobs"
    about = {"node": node.name, "incident": incident, "drain": reason}
    if node.own_reason in (reason, begun and begun.drain):  # made, but not recorded as done
        audit = MirrorAudit(what=what, node=node.name, state="done", drain=node.own_reason, incident=incident)
        fleet.state.write(replace(audit, who=who, reason=gate.reason, text=text))
    elif not (node.why_not_drain or node.own_reason):
        await apply(fleet, what, (text, partial(scheduler.drain, node, who, reason)), gate, about)


async def _resume(fleet: FleetState, scheduler: Scheduler, node: SchedulerNode) -> None:
    drain = fleet.state.drains.get(scheduler.name, node.name)
    what = ACTIONS[scheduler.name][1]
    assert drain is not None
    about = {"node": node.name, "incident": drain.incident, "drain": ""}
    other = "" if node.own_reason == drain.drain else f"the drain reason of {node.name} has changed"
    if why := node.why_not_resume or other:
        fleet.state.write(Audit(what=what, who=POLICY, state="left", text=why, rest=about))
    else:
        change = f"{node.name}: open for new jobs", partial(scheduler.resume, node)
        await apply(fleet, what, change, Gate(who=POLICY, reason="its cordon was lifted"), about)
