"""Keep the pool of spares full: bring nodes back (returns.py), and park spares in vacant slots."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridagent.wire import NodeStatus, SpareStatus
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.polling.inventory import WRITES_PER_TICK, awaits_test
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.maintenance.returns import Action, Returns, record
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords, is_automatic
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.cluster.hostlist import expand
from gridctl.model.fleet import Node, jobs
from gridctl.model.maintenance import ACTIVE, OUT
from gridctl.model.recovery.pool import Slot, SlotRow
from gridctl.model.recovery.rehearsals import without_rehearsals
from gridctl.runbook import pool
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.swap.owners import park_args

_NODES_AT_ONCE = 16
_PARK_S, _RETRY_S = 120.0, 4.0
#: Refusals that say nothing about whether a spare can run there.
_TRANSIENT = ("busy", "fenced", "no-lease", "frozen", "starting", "stopping", "node-unreachable")


@dataclass
class _Survey:
    """The fleet at one tick."""

    usage: pool.Usage
    jobs: set[str]  #: those that may still be running
    busy: dict[str, str] = field(default_factory=dict)  #: node -> the run or maintenance that involves it
    evacuated_unix_s: dict[str, dict[int, float]] = field(default_factory=lambda: defaultdict(dict))
    writes: int = 0


class SparePool:
    """One per controller. It does at most one thing at a time on each node."""

    def __init__(
        self,
        fleet: FleetState,
        monitor: IncidentMonitor,
        plans: MaintenancePlans,
        quarantine: QuarantineRecords,
    ) -> None:
        self._fleet, self._monitor, self._plans, self._quarantine = fleet, monitor, plans, quarantine
        self._records = fleet.state.maintenance
        self._returns = Returns(fleet, fleet.ops, monitor, plans, quarantine)
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._why: dict[str, str] = {}  #: node -> what it waits for

    async def tick(self) -> None:
        """Start the next action on each node that needs one. Raises `Refused` on a journal error."""
        fleet, policy = self._fleet, self._fleet.policy
        if fleet.read_only or fleet.files.config_error:
            return
        is_on = policy.unattended and policy.pool.enabled
        if is_on != bool(self._records.pool_since_unix_s):
            switch = "on" if is_on else "off"
            record(fleet.state, "", switch, f"refilling the pool of spares is {switch}")
        done = [self._tasks.pop(name) for name, task in list(self._tasks.items()) if task.done()]
        self._why = {name: why for name, why in self._why.items() if name in self._tasks}
        if is_on:
            nodes = without_rehearsals(fleet.nodes.values())
            survey, excluded = self._survey(nodes), set(expand(policy.pool.exclude))
            for node in nodes:
                if node.name in excluded:
                    self._why[node.name] = "policy.toml excludes it"
                elif node.name not in self._tasks:
                    self._tend(node, survey)
        for task in done:
            task.result()  # for the log, if it met a bug

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def rows(self) -> list[SlotRow]:
        """Return each slot with its state, and the nodes without slots that were lost."""
        found = []
        for name, node in sorted(self._fleet.nodes.items()):
            slots, why = self._records.pool_slots.get(name, []), self._why.get(name, "")
            is_lost = awaits_test(self._fleet.state, name)
            occupants = pool.occupants_of(node.status) if node.reachable and node.status else []
            for at, (slot, occupant) in enumerate(zip(slots, pool.assign(slots, occupants)[0], strict=True)):
                state = "vacant" if occupant is None else "rank" if occupant.job else "spare"
                found.append(
                    SlotRow(
                        node=name,
                        slot=at,
                        state="returning" if is_lost else state,
                        gpus=slot.gpus,
                        user=(slot.owner.user or str(slot.owner.uid)) if slot.owner else "",
                        job=slot.job,
                        why=why if is_lost or occupant is None else "",
                    )
                )
            if is_lost and not slots:
                found.append(SlotRow(node=name, slot=-1, state="returning", why=why))
        return found

    # ---------------------------------------------------------------------------------------- decisions

    def _survey(self, nodes: list[Node]) -> _Survey:
        state = self._fleet.state
        usage = pool.usage_of(nodes, jobs(nodes))
        survey = _Survey(usage, set(usage.live))
        for node in nodes:
            is_known = node.reachable and node.status and node.status.complete
            if not (is_known or awaits_test(state, node.name)):
                survey.jobs.update(slot.job for slot in self._records.pool_slots.get(node.name, ()))
        for run in state.run_outlines.values():
            if not run.ended:
                plan = state.plans[run.plan.id]
                called = {call.node for step in plan.steps for call in (*step.calls, *step.inverse)}
                involved = {plan.node, *plan.nodes, *called, *(move.origin for move in plan.moves)}
                survey.busy.update(dict.fromkeys(involved, f"run {run.id} involves it"))
                survey.jobs.add(plan.job)
            elif run.state == "done":
                for gpu in run.plan.evacuated_gpus:
                    survey.evacuated_unix_s[run.plan.node][gpu] = run.plan.created_unix_s
        for current in self._records.maintenances.values():
            for entry in current.entries if current.state in ACTIVE else ():
                if entry.phase in OUT or is_automatic(current):
                    survey.busy[entry.node] = f"maintenance {current.id}: {entry.phase}"
        return survey

    def _tend(self, node: Node, survey: _Survey) -> None:
        name, status = node.name, node.status
        if status is None or not node.reachable:
            self._why[name] = "it does not answer"
        elif why := survey.busy.get(name):
            self._why[name] = why
        else:
            processes = self._processes(name, status)
            step = self._returns.next_step(node, status, survey.usage, processes)
            if step is None:
                step = self._next_refill(name, status, survey, processes)
            elif isinstance(step, str) and status.cordoned:  # its test may be waiting for just that
                step = self._next_end(name, status, [], survey, processes) or step
            if isinstance(step, str):
                self._why[name] = step
            elif why := self._why_not_allowed(name, status):
                self._why[name] = why
            elif len(self._tasks) < _NODES_AT_ONCE:
                self._tasks[name] = asyncio.create_task(self._act(name, step))

    def _next_refill(
        self, name: str, status: NodeStatus, survey: _Survey, processes: dict[int, float | None]
    ) -> Action | str:
        """Journal the node's slots if they have changed. Return what to do next, or why nothing is done."""
        now_unix_s = self._fleet.clock.unix_s()
        if not status.complete:
            return "processes may still reconnect to its agent"
        if status.rehearsal or status.running_op:
            return "a rehearsal or an operation runs on it"
        if why := survey.usage.reserved.get(name):
            return why
        before, occupants = self._records.pool_slots.get(name, []), pool.occupants_of(status)
        evacuated_unix_s = survey.evacuated_unix_s.get(name, {})
        slots = pool.updated(before, occupants, survey.jobs, evacuated_unix_s, now_unix_s)
        if slots != before:
            if survey.writes >= WRITES_PER_TICK:
                return ""
            survey.writes += 1
            self._store(name, "slots", f"it has {plural(len(slots), 'slot')}", slots)
        if end := self._next_end(name, status, slots, survey, processes):
            return end
        vacant = [at for at, occupant in enumerate(pool.assign(slots, occupants)[0]) if occupant is None]
        if not vacant:
            return ""
        if why := self._why_not_free(name, status):
            return why
        for at in vacant:
            if not (why := pool.why_vacant(slots[at], occupants, survey.usage.live, processes, now_unix_s)):
                return partial(self._park if slots[at].tries < pool.TRIES_MAX else self._drop, name, at)
        return why

    def _next_end(
        self,
        name: str,
        status: NodeStatus,
        slots: list[Slot],
        survey: _Survey,
        processes: dict[int, float | None],
    ) -> Action | None:
        is_claimed = any(spare.state != "parked" and not spare.following for spare in status.spares)
        found = pool.to_end(status, slots, survey.jobs, self._abandoned() if is_claimed else (), processes)
        return next((partial(self._end, name, spare, why) for spare, why in found), None)

    def _why_not_free(self, name: str, status: NodeStatus) -> str:
        if status.cordoned or name in self._records.cases:
            return f"it is cordoned: {status.cordon_reason or 'quarantine'}"
        if (verdict := self._monitor.verdict(name)) in ("suspect", "faulty"):
            return f"it is {verdict}"
        return next((f"{seen.scheduler} hands out its GPUs" for seen in self._fleet.scheduling.of(name)), "")

    def _why_not_allowed(self, name: str, status: NodeStatus) -> str:
        """Return how a freeze or the rollout holds the pool back on a node, or ""."""
        fleet = self._fleet
        names = sorted({"", *(slot.job for slot in self._records.pool_slots.get(name, ()))})
        try:
            for job in names:
                fleet.checks.may_start(job)
        except GridctlError as error:
            return str(error)
        if frozen := {"fleet", *names}.intersection(status.frozen):
            return f"{min(frozen)} is frozen on it"
        whys = [fleet.state.rollout.why_not_armed(fleet.policy, job, [name]) for job in names]
        return whys[-1] if all(whys) else ""

    def _processes(self, name: str, status: NodeStatus) -> dict[int, float | None]:
        samples = self._fleet.devices.samples_for(name) if status.gpus else {}
        found = ((gpu, samples.get(f"gpu:{gpu}")) for gpu in range(status.gpus))
        return {gpu: number(sample.values.get("processes")) if sample else None for gpu, sample in found}

    def _abandoned(self) -> set[str]:
        """Return the spares whose last run ended without a commit. After one, a spare may be a new rank."""
        state = self._fleet.state
        last: dict[str, tuple[str, str]] = {}
        for outline in state.run_outlines.values():
            for session in outline.plan.target_sessions:
                last[session] = outline.id, outline.state
        return {
            session
            for session, (run, end) in last.items()
            if end in ("aborted", "rolled-back") or (end == "failed" and not self._may_have_committed(run))
        }

    def _may_have_committed(self, run: str) -> bool:
        found = self._fleet.state.run(run)
        commits = {step.name for step in self._fleet.state.plans[found.plan].steps if step.commits}
        return not commits or any(step.name in commits and step.state != "planned" for step in found.steps)

    # ------------------------------------------------------------------------------------------ actions

    async def _act(self, name: str, action: Action) -> None:
        try:
            await action()
            await self._fleet.poll.poll_now({name})
        except GridctlError as error:
            self._why[name] = str(error)
            await asyncio.sleep(_RETRY_S)

    async def _park(self, name: str, at: int) -> None:
        """Count the attempt first, so that a restart of the controller grants no extra one."""
        fleet, slots = self._fleet, list(self._records.pool_slots[name])
        if fleet.config.slurm or fleet.config.kubernetes:
            for seen in (await self._plans.fleet_view(name)).scheduling.of(name):
                raise Refused("not-owner", f"{seen.scheduler} hands out its GPUs")
        status = (await fleet.poll.poll_now({name}))[name].status
        if status is None or status.cordoned or pool.assign(slots, pool.occupants_of(status))[0][at]:
            return
        slot = slots[at] = replace(slots[at], tries=slots[at].tries + 1, tried_unix_s=fleet.clock.unix_s())
        self._store(name, "park", f"parking a spare in slot {at} (attempt {slot.tries})", slots)
        self._why[name] = "a spare is starting"
        try:
            parked = await self._operate(name, "spare.park", park_args(slot.gpus, slot.owner), _PARK_S)
        except Refused as error:
            if error.code in _TRANSIENT:
                slots[at] = replace(slot, tries=min(slot.tries, pool.TRIES_MAX - 1))
            self._store(name, "failed", f"no spare was parked: {error.text}", slots)
            raise
        slots[at] = replace(slot, session=parked["sessions"][0], tried_unix_s=fleet.clock.unix_s())
        self._store(name, "parked", f"spare {slots[at].session} is parked", slots)

    async def _drop(self, name: str, at: int) -> None:
        slots = list(self._records.pool_slots[name])
        why = f"has lost a slot of the pool: {slots.pop(at).tries} spares in a row did not last"
        self._store(name, "dropped", f"it {why}", slots)
        remedy = "see `gridctl audit show --what pool`, then run `gridagent park` there"
        self._quarantine.ticket("maintenance", name, f"{why}; {remedy}")

    async def _end(self, name: str, spare: SpareStatus, why: str) -> None:
        await self._operate(name, "spare.end", {"session": spare.session, "state": spare.state}, 30.0)
        record(self._fleet.state, name, "ended", f"spare {spare.session} was ended: {why}")

    async def _operate(self, name: str, kind: str, args: dict[str, Any], deadline_s: float) -> Any:
        call = to_node(self._fleet.nodes[name], kind, "", args, deadline_s)
        return await self._fleet.ops.run_leased(call, POLICY)

    def _store(self, name: str, event: str, text: str, slots: list[Slot]) -> None:
        record(self._fleet.state, name, event, text, slots=msgspec.to_builtins(slots))
