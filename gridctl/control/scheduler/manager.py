"""Keep the view of the configured schedulers current, and their drains in step with gridctl's cordons."""

import asyncio
import logging
import time
from collections import defaultdict
from dataclasses import dataclass, field

from gridctl.control.fleet.state import FleetState
from gridctl.control.scheduler.evictions import evict_idle
from gridctl.control.scheduler.interface import Scheduler
from gridctl.control.scheduler.kubernetes import KubernetesScheduler
from gridctl.control.scheduler.mirror import is_due, mirror
from gridctl.control.scheduler.slurm import SlurmScheduler
from gridctl.errors import GridctlError, NoResponse, Refused
from gridctl.model.cluster.hostlist import compress
from gridctl.model.cluster.scheduler import KUBERNETES, SLURM, Allocation, Workload
from gridctl.model.plans import Gate
from gridctl.ports.slurm import Slurm
from gridctl.runbook.scheduling import SchedulerView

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
        return [found for one in self._configured() for found in await one.allocations(ids, known)]

    async def survey(self, about: str = "") -> tuple[SchedulerView, list[Workload]]:
        """Read nodes and workloads now, all or `about` one node. Raises `Refused` or `ConfigError`."""
        views, workloads = [], []
        for scheduler in self._configured():
            try:  # nodes first: nothing starts on a node that was seen drained
                views.append(await self._read(scheduler, about))
                workloads += await scheduler.workloads(about)
            except NoResponse as error:
                raise Refused(scheduler.away_code, str(error)) from None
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
            sync, view = self._syncs[scheduler.name], fleet.scheduling
            if sync.task and not sync.task.done():
                continue
            due: dict[str, object] = {
                name: (node.status.cordon_owner, [seen.closed for seen in view.of(name)])
                for name, node in fleet.nodes.items()
                if node.status and is_due(fleet, scheduler.name, name) and not fleet.read_only
            }
            if due != sync.due or time.monotonic() > sync.next_s:
                sync.due, sync.next_s = due, time.monotonic() + _POLL_S
                sync.task = asyncio.create_task(self._sync(scheduler, sync))

    async def close(self) -> None:
        tasks = [sync.task for sync in self._syncs.values() if sync.task]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _configured(self) -> list[Scheduler]:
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
