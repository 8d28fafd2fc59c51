"""Serve `gridctl maintain` requests and schedule the nodes. The work on one node is in node.py."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.control.maintenance.node import NodeMaintenance
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords, untouched
from gridctl.errors import Refused
from gridctl.model.fleet import several
from gridctl.model.hostlist import compress, expand
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, Terms, UpkeepWish, Visit
from gridctl.runbook import maintenance
from gridctl.runbook.engine import gates
from gridctl.runbook.maintenance import Scene

#: Verb -> (states in which it is allowed, resulting state).
_STEERS = {
    "pause": (("scheduled", "running"), "paused"),
    "resume": (("paused",), "scheduled"),
    "cancel": (("scheduled", "running", "paused"), "ending"),
}
VERBS = ("list", "show", "plan", "replan", "apply", "done", *_STEERS)


class MaintenanceManager:
    """One per controller. All persistent state is in the journal. Its methods raise `Refused`."""

    def __init__(
        self,
        fleet: FleetState,
        plans: MaintenancePlans,
        quarantine: QuarantineRecords,
        new_visitor: Callable[[str, str], NodeMaintenance],
    ) -> None:
        self._fleet, self._all = fleet, fleet.ledger.upkeep.maintenances
        self._plans, self._quarantine, self._new_visitor = plans, quarantine, new_visitor
        self._visitors: dict[tuple[str, str], NodeMaintenance] = {}  #: by maintenance and node
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}

    async def answer(self, verb: str, wish: UpkeepWish) -> Any:
        """Handle one of `VERBS` and return the updated maintenance, or all of them for `list`."""
        fleet, gate = self._fleet, wish.gate
        if verb == "list":
            return list(self._all.values())
        if verb != "plan" and wish.id not in self._all:
            raise Refused(
                "unknown-maintenance", f"there is no maintenance {wish.id}; see `gridctl maintain list`"
            )
        if verb in ("plan", "replan"):
            await fleet.survey(set())
            terms = self._rest(self._all[wish.id], wish.terms) if verb == "replan" else wish.terms
            return self._plans.write(self._plans.plan(terms, await self._plans.scene(), wish.id), gate.who)
        current = self._all[wish.id]
        if verb != "show":
            fleet.may_act() if verb in ("pause", "cancel") else fleet.may_begin("fleet")
            gates.check_meant(wish.node or current.id, gate)
        if verb == "apply":
            if gate.digest != current.digest:
                raise Refused(
                    "wrong-digest", f"the confirmation does not match {current.id}: review it again"
                )
            self._plans.confirm(current, gate)
        elif verb == "done":
            await self._done(current, wish)
        elif verb in _STEERS:
            if current.state not in _STEERS[verb][0]:
                raise Refused("not-now", f"{current.id} is {current.state}: there is nothing to {verb}")
            self._plans.note(current, _STEERS[verb][1], f"{verb} by {gate.who}: {gate.reason}", gate.who)
        current = self._all[wish.id]
        active = (m for m in self._all.values() if m.state in ACTIVE)
        out = several(visit.node for m in active for visit in m.visits if visit.phase in OUT)
        return replace(current, visits=[self._shown(current, visit, out) for visit in current.visits])

    async def turn(self) -> None:
        """Advance the active maintenances and start node tasks, without waiting for them."""
        self._tasks = {key: task for key, task in self._tasks.items() if not task.done()}
        for name in [m.id for m in self._all.values() if m.state in ACTIVE and not self._fleet.read_only]:
            self._by_the_clock(self._all[name])
            current = self._all[name]
            for visit in current.visits:
                if visit.phase in OUT:
                    self._begin(current, visit)
            if current.state == "running":
                self._admit(current)
            self._end_if_over(current)

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _rest(self, its: Maintenance, terms: Terms) -> Terms:
        if not (left := untouched(its)):
            raise Refused("nothing-to-move", f"{its.id} has no nodes left to service")
        return replace(terms, nodes=compress(left.intersection(expand(its.terms.nodes))))

    async def _done(self, its: Maintenance, wish: UpkeepWish) -> None:
        await self._fleet.look({wish.node})
        visit = next((v for v in self._all[its.id].visits if v.node == wish.node), None)
        if visit is None or visit.phase != "working" or visit.work not in ("repair", "replace"):
            raise Refused("not-now", f"{its.id} is not waiting for manual work on {wish.node}")
        if visit.work == "replace":
            self._quarantine.check_replaced(visit.node, visit.hardware)
        self._visitor(its, visit).go("testing", f"{wish.gate.who} completed the work: {wish.gate.reason}")

    def _by_the_clock(self, its: Maintenance) -> None:
        fleet, now_unix_s = self._fleet, time.time()
        if its.state != "ending" and now_unix_s + its.terms.visit_s > its.end_unix_s:
            if now_unix_s > its.end_unix_s or not any(visit.phase in OUT for visit in its.visits):
                self._plans.note(its, "ending", "not enough time left in the window")
        elif its.state == "scheduled" and now_unix_s >= its.start_unix_s:
            scene = Scene(now_unix_s, fleet.nodes, fleet.policy, incidents=fleet.ledger.incidents.open())
            known = maintenance.pending(self._all.values()) | {visit.node for visit in its.visits}
            deferred = sorted(maintenance.deferred(scene, its.terms).values(), key=lambda pair: pair[0])
            self._plans.note(
                its, "running", "its window is open", adopted=[v for _, v in deferred if v.node not in known]
            )

    def _admit(self, its: Maintenance) -> None:
        """Start waiting nodes within the limits, fewest retries first. Quarantined nodes are exempt."""
        active = (m for m in self._all.values() if m.state in ACTIVE)
        busy = [
            (m.terms, v) for m in active for v in m.visits if v.phase in OUT or (m.id, v.node) in self._tasks
        ]
        taken, cases = {visit.node for _, visit in busy}, self._fleet.ledger.upkeep.cases
        busy = [(terms, visit) for terms, visit in busy if not (terms.work == "none" and visit.node in cases)]
        limits = [its.terms, *(terms for terms, _ in busy)]
        slots, per_rack = min(t.max_parallel for t in limits) - len(busy), min(t.per_rack for t in limits)
        racks = Counter(visit.rack for _, visit in busy)
        waiting = [visit for visit in its.visits if visit.phase == "waiting" and visit.node not in taken]
        for visit in sorted(waiting, key=lambda v: self._visitor(its, v).tries):
            fits = (slots > 0 and racks[visit.rack] < per_rack) or (
                visit.work == "none" and visit.node in cases
            )
            if fits and self._begin(its, visit):
                racks[visit.rack] += 1
                slots -= 1

    def _end_if_over(self, its: Maintenance) -> None:
        phases = Counter(visit.phase for visit in its.visits)
        if any(name == its.id for name, _ in self._tasks) or phases.keys() & OUT:
            return
        if phases["waiting"] and its.state != "ending":
            return
        for visit in its.visits:
            if (
                (visitor := self._visitors.pop((its.id, visit.node), None))
                and visit.phase == "waiting"
                and visitor.why
            ):
                visitor.go("left", visitor.why)
        complete = all(
            visit.phase == ("quarantined" if visit.work == "evict" else "renewed") for visit in its.visits
        )
        why = f"{phases['renewed']} of {len(its.visits)} serviced" + f"; {its.why}" * (its.state != "running")
        self._plans.note(its, "done" if complete else "ended", why)

    def _begin(self, its: Maintenance, visit: Visit) -> bool:
        visitor = self._visitor(its, visit)
        if due := (its.id, visit.node) not in self._tasks and time.monotonic() >= visitor.again_s:
            self._tasks[its.id, visit.node] = asyncio.create_task(visitor.walk())
        return due

    def _visitor(self, its: Maintenance, visit: Visit) -> NodeMaintenance:
        if (key := (its.id, visit.node)) not in self._visitors:
            self._visitors[key] = self._new_visitor(*key)
        return self._visitors[key]

    def _shown(self, its: Maintenance, visit: Visit, out: str) -> Visit:
        visitor = self._visitors.get((its.id, visit.node))
        queued = (its.state, visit.phase) == ("running", "waiting") and out
        why = (visitor and visitor.why) or visit.why or (f"after {out}" if queued else "")
        return replace(visit, why=why)
