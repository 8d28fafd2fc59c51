"""Serve `gridctl maintain` requests and schedule the nodes. The work on one node is in node.py."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.maintenance.node import NodeMaintenance
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords, is_automatic
from gridctl.errors import GridctlError, Refused
from gridctl.model.cluster.hostlist import compress, expand
from gridctl.model.fleet import join_names
from gridctl.model.maintenance import (
    ACTIVE,
    OUT,
    TRANSITIONS,
    Maintenance,
    MaintenanceEntry,
    MaintenanceRequest,
    MaintenanceSwap,
    Terms,
)
from gridctl.runbook import maintenance
from gridctl.runbook.engine import gates
from gridctl.runbook.maintenance import FleetView, reassessed

#: A check queries the schedulers, and a console asks twice a second.
_EVERY_S, _WAIT_S = 5.0, 2.0

Rechecked = dict[str, MaintenanceEntry]


class Blockers:
    """Keeps the latest check of each maintenance that somebody looks at."""

    def __init__(self, fleet_view: Callable[[], Awaitable[FleetView]]) -> None:
        self._fleet_view = fleet_view
        self._checks: dict[str, tuple[float, asyncio.Task[Rechecked]]] = {}  #: with when each began

    async def recheck(self, current: Maintenance) -> Rechecked:
        """Return the nodes that the plan has as blocked, as they are now; none if that is unknown."""
        if current.state not in ("planned", *ACTIVE) or not any(entry.blocked for entry in current.entries):
            return {}
        now_s = asyncio.get_running_loop().time()
        self._checks = {
            name: (began_s, task)
            for name, (began_s, task) in self._checks.items()
            if not task.done() or now_s < began_s + _EVERY_S
        }
        if current.id not in self._checks:
            self._checks[current.id] = now_s, asyncio.create_task(self._check(current))
        began_s, task = self._checks[current.id]
        await asyncio.wait([task], timeout=max(0.0, began_s + _WAIT_S - now_s))
        return task.result() if task.done() else {}

    async def close(self) -> None:
        await cancel_all(*(task for _, task in self._checks.values()))

    async def _check(self, current: Maintenance) -> Rechecked:
        try:
            return reassessed(current, await self._fleet_view())
        except GridctlError:  # a scheduler does not answer
            return {}


def up_to_date(entry: MaintenanceEntry, rechecked: Rechecked) -> MaintenanceEntry:
    """Return the entry with its present blocker, or else with the old one marked as old."""
    if not entry.blocked:
        return entry
    return rechecked.get(entry.node) or replace(
        entry, why=f"when planned: {entry.why.replace('as of now: ', '')}"
    )


class MaintenanceManager:
    """One per controller. All persistent state is in the journal. Its methods raise `Refused`."""

    def __init__(
        self,
        fleet: KnownFleet,
        plans: MaintenancePlans,
        quarantine: QuarantineRecords,
        new_worker: Callable[[str, str], NodeMaintenance],
    ) -> None:
        self._fleet, self._all = fleet, fleet.state.maintenance.maintenances
        self._plans, self._quarantine, self._new_worker = plans, quarantine, new_worker
        self._workers: dict[tuple[str, str], NodeMaintenance] = {}  #: by maintenance and node
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._blockers = Blockers(plans.fleet_view)

    async def handle(self, verb: str, request: MaintenanceRequest) -> Any:
        """Handle a verb of /v1/maintain and return the updated maintenance, or all of them for `list`."""
        fleet, gate = self._fleet, request.gate
        if verb == "list":
            return list(self._all.values())
        preview = verb == "preview" or fleet.read_only
        if verb == "preview":
            verb = "replan" if request.id else "plan"
        if verb != "plan" and request.id not in self._all:
            raise Refused(
                "unknown-maintenance", f"there is no maintenance {request.id}; see `gridctl maintain list`"
            )
        if verb in ("plan", "replan"):
            await fleet.poll.survey(set())
            terms = (
                self._remaining_terms(self._all[request.id], request.terms)
                if verb == "replan"
                else request.terms
            )
            planned = self._plans.plan(terms, await self._plans.fleet_view(), request.id)
            return planned if preview else self._plans.write(planned, gate.who)
        current = self._all[request.id]
        if verb != "show":
            fleet.checks.may_act() if verb in ("pause", "cancel") else fleet.checks.may_start("fleet")
            is_by_node = gate.typed == current.only_node != ""
            gates.check_confirmed(request.node or (current.only_node if is_by_node else current.id), gate)
        if verb == "apply":
            if gate.digest != current.digest:
                raise Refused(
                    "wrong-digest", f"the confirmation does not match {current.id}: review it again"
                )
            self._plans.confirm(current, gate)
        elif verb == "done":
            await self._mark_done(current, request)
        elif verb in TRANSITIONS:
            if current.state not in TRANSITIONS[verb][0]:
                raise Refused("not-now", f"{current.id} is {current.state}: there is nothing to {verb}")
            self._plans.record_change(
                current, TRANSITIONS[verb][1], f"{verb} by {gate.who}: {gate.reason}", gate.who
            )
        return await self._as_of_now(request.id)

    async def _as_of_now(self, name: str) -> Maintenance:
        rechecked = await self._blockers.recheck(self._all[name])
        current = self._all[name]
        active = (m for m in self._all.values() if m.state in ACTIVE)
        out = join_names(entry.node for m in active for entry in m.entries if entry.phase in OUT)
        swaps = self._swaps(current)
        entries = (up_to_date(entry, rechecked) for entry in current.entries)
        return maintenance.with_entries(
            current, [replace(self._with_reason(current, v, out), swaps=swaps[v.node]) for v in entries]
        )

    async def tick(self) -> None:
        """Advance the active maintenances and start node tasks, without waiting for them."""
        self._tasks = {key: task for key, task in self._tasks.items() if not task.done()}
        for name in [m.id for m in self._all.values() if m.state in ACTIVE and not self._fleet.read_only]:
            self._apply_window(self._all[name])
            current = self._all[name]
            for entry in current.entries:
                if entry.phase in OUT:
                    self._begin(current, entry)
            if current.state == "running":
                self._admit(current)
            self._end_if_over(current)

    async def close(self) -> None:
        await self._blockers.close()
        await cancel_all(*self._tasks.values())

    def _remaining_terms(self, current: Maintenance, terms: Terms) -> Terms:
        if not (left := current.untouched):
            raise Refused("nothing-to-move", f"{current.id} has no nodes left to service")
        return replace(terms, nodes=compress(left.intersection(expand(current.terms.nodes))))

    async def _mark_done(self, current: Maintenance, request: MaintenanceRequest) -> None:
        await self._fleet.poll.poll_now({request.node})
        entry = next((v for v in self._all[current.id].entries if v.node == request.node), None)
        if entry is None or not entry.awaits_person:
            raise Refused("not-now", f"{current.id} is not waiting for manual work on {request.node}")
        if entry.work == "replace":
            self._quarantine.check_replaced(entry.node, entry.hardware)
        self._worker(current, entry).enter_phase(
            "testing", f"{request.gate.who} completed the work: {request.gate.reason}"
        )

    def _apply_window(self, current: Maintenance) -> None:
        fleet, now_unix_s = self._fleet, self._fleet.clock.unix_s()
        if current.state != "ending" and now_unix_s + current.terms.per_node_s > current.end_unix_s:
            if now_unix_s > current.end_unix_s or not any(entry.phase in OUT for entry in current.entries):
                self._plans.record_change(current, "ending", "not enough time left in the window")
        elif current.state == "scheduled" and now_unix_s >= current.start_unix_s:
            view = FleetView(now_unix_s, fleet.nodes, fleet.policy, incidents=fleet.state.incidents.open())
            known = maintenance.pending(self._all.values()) | {entry.node for entry in current.entries}
            deferred = sorted(maintenance.deferred(view, current.terms).values(), key=lambda pair: pair[0])
            self._plans.record_change(
                current,
                "running",
                "its window is open",
                adopted=[v for _, v in deferred if v.node not in known],
            )

    def _admit(self, current: Maintenance) -> None:
        """Start waiting nodes within the limits, fewest retries first.

        Tests of quarantined nodes and of nodes that have come back are exempt: those are out already.
        """
        if is_automatic(current):
            for entry in (entry for entry in current.entries if entry.phase == "waiting"):
                self._begin(current, entry)
            return
        busy = self._busy()
        taken, cases = {entry.node for _, entry in busy}, self._fleet.state.maintenance.cases
        busy = [(terms, entry) for terms, entry in busy if not (terms.work == "none" and entry.node in cases)]
        limits = [current.terms, *(terms for terms, _ in busy)]
        slots, per_rack = min(t.max_parallel for t in limits) - len(busy), min(t.per_rack for t in limits)
        racks = Counter(entry.rack for _, entry in busy)
        waiting = [entry for entry in current.entries if entry.phase == "waiting" and entry.node not in taken]
        for entry in sorted(waiting, key=lambda v: self._worker(current, v).tries):
            fits = (slots > 0 and racks[entry.rack] < per_rack) or (
                entry.work == "none" and entry.node in cases
            )
            if fits and self._begin(current, entry):
                racks[entry.rack] += 1
                slots -= 1

    def _busy(self) -> list[tuple[Terms, MaintenanceEntry]]:
        """Return the nodes that operators' maintenances have taken out, or are about to."""
        active = (m for m in self._all.values() if m.state in ACTIVE and not is_automatic(m))
        entries = ((m, entry) for m in active for entry in m.entries)
        return [(m.terms, e) for m, e in entries if e.phase in OUT or (m.id, e.node) in self._tasks]

    def _end_if_over(self, current: Maintenance) -> None:
        phases = Counter(entry.phase for entry in current.entries)
        if any(name == current.id for name, _ in self._tasks) or phases.keys() & OUT:
            return
        if phases["waiting"] and current.state != "ending":
            return
        for entry in current.entries:
            if (
                (worker := self._workers.pop((current.id, entry.node), None))
                and entry.phase == "waiting"
                and worker.why
            ):
                worker.enter_phase("left", worker.why)
        complete = all(
            entry.phase == ("quarantined" if entry.work == "evict" else "renewed")
            for entry in current.entries
        )
        why = f"{phases['renewed']} of {len(current.entries)} serviced" + (
            f"; {current.why}" if current.state != "running" else ""
        )
        self._plans.record_change(current, "done" if complete else "ended", why)

    def _begin(self, current: Maintenance, entry: MaintenanceEntry) -> bool:
        worker = self._worker(current, entry)
        if (
            due := (current.id, entry.node) not in self._tasks
            and self._fleet.clock.monotonic_s() >= worker.retry_at_s
        ):
            self._tasks[current.id, entry.node] = asyncio.create_task(worker.advance())
        return due

    def _worker(self, current: Maintenance, entry: MaintenanceEntry) -> NodeMaintenance:
        if (key := (current.id, entry.node)) not in self._workers:
            self._workers[key] = self._new_worker(*key)
        return self._workers[key]

    def _swaps(self, current: Maintenance) -> defaultdict[str, list[MaintenanceSwap]]:
        """Return the swaps that a maintenance has started, by the node that the ranks leave."""
        state, actor, found = self._fleet.state, current.actor, defaultdict(list)
        for name, outline in state.run_outlines.items() if actor else ():
            if outline.plan.who == actor and outline.plan.target_sessions:
                run = state.run(name)
                found[run.node].append(
                    MaintenanceSwap(
                        run=name, job=run.job, targets=run.targets, state=run.state, identity=run.identity
                    )
                )
        return found

    def _with_reason(self, current: Maintenance, entry: MaintenanceEntry, out: str) -> MaintenanceEntry:
        worker = self._workers.get((current.id, entry.node))
        queued = (current.state, entry.phase) == ("running", "waiting") and out
        met = worker.why if worker and not worker.is_outdated else ""
        if worker and worker.is_outdated and entry.phase in OUT:
            met = "trying again"
        why = met or entry.why or (f"after {out}" if queued else "")
        refused = (current.state, entry.phase) == ("running", "waiting") and bool(met)
        return replace(entry, why=why, blocked=entry.blocked or refused)
