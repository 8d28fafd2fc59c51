"""The journal's records of maintenances and quarantines, which both of their managers change."""

from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.assess.handover_limits import HOUR_S
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.scheduler.manager import Schedulers
from gridctl.errors import Refused
from gridctl.journal.maintenance import quarantine_record
from gridctl.journal.state import POLICY, close_incident, open_incident
from gridctl.model.cluster.hostlist import compress
from gridctl.model.fleet import active_ranks
from gridctl.model.maintenance import ACTIVE, Hardware, Maintenance, QuarantineCase, Terms
from gridctl.model.plans import Gate
from gridctl.model.records import FactsRecord, MaintenanceAudit
from gridctl.runbook import maintenance
from gridctl.runbook.maintenance import FleetView
from gridctl.runbook.serials import hardware_of, not_replaced


def is_automatic(current: Maintenance) -> bool:
    """Return whether it is the pool's test of a node that has come back, which takes no spare."""
    return current.gate is not None and current.gate.who == POLICY


class MaintenancePlans:
    """Plan, confirm and journal maintenances. Raises `Refused`."""

    def __init__(self, fleet: KnownFleet, schedulers: Schedulers) -> None:
        self._fleet, self._schedulers, self._all = fleet, schedulers, fleet.state.maintenance.maintenances

    async def fleet_view(self, about: str = "") -> FleetView:
        """Return the fleet with the schedulers' state. Without it, other users of a node are unknown."""
        fleet, access = self._fleet, self._fleet.config.slurm
        seen, jobs = await self._schedulers.survey(about)
        state, holds = fleet.state, bool(access and access.spare_job)
        return FleetView(
            fleet.clock.unix_s(),
            dict(fleet.nodes),
            fleet.policy,
            state.saved,
            state.incidents.open(),
            seen,
            jobs,
            holds,
        )

    async def plan_test(self, name: str, soak_s: float) -> Maintenance:
        """Plan a maintenance with only the acceptance test, for a node that can run it now."""
        view, hours = await self.fleet_view(name), int(soak_s / 3600) + 2
        terms = Terms(nodes=name, window=f"now+{hours}h", work="none", soak_s=soak_s, deferred=False)
        test = self.plan(terms, view)
        blocker = test.entries[0].why if test.entries[0].blocked else ""
        if why := "ranks are training on it" if active_ranks(view.nodes[name]) else blocker:
            raise Refused("not-idle", f"{name} cannot be tested: {why}")
        return test

    def write(self, planned: Maintenance, who: str) -> Maintenance:
        nodes = compress(entry.node for entry in planned.entries)
        self.record_change(planned, "planned", f"{nodes} in {planned.terms.window}", who, maintenance=planned)
        return planned

    def confirm(self, current: Maintenance, gate: Gate) -> Maintenance:
        """Confirm and schedule a maintenance, which then runs unattended."""
        if current.state != "planned":
            raise Refused(
                "used-plan", f"{current.id} is {current.state}; use `gridctl maintain replan {current.id}`"
            )
        if self._fleet.clock.unix_s() + current.terms.per_node_s > current.end_unix_s:
            raise Refused(
                "expired-plan", f"its window is over; use `gridctl maintain replan {current.id} --window ...`"
            )
        old = self._all.get(current.replaces)
        if old and (
            begun := {entry.node for entry in current.entries} & {v.node for v in old.entries} - old.untouched
        ):
            raise Refused(
                "stale-plan", f"{old.id} has since started on {compress(begun)}: pause it and replan"
            )
        maintenance.overlaps(current, [other for other in self._all.values() if other is not old])
        if old and old.state in ACTIVE:
            self.record_change(old, "ending", f"replaced by {current.id}", gate.who)
        self.record_change(
            current, "scheduled", f"confirmed by {gate.who}: {gate.reason}", gate.who, gate=gate
        )
        return self._all[current.id]

    def record_change(
        self, current: Maintenance, state: str, why: str, who: str = POLICY, **more: Any
    ) -> None:
        """Journal a change of state."""
        audit = MaintenanceAudit(what="maintenance", id=current.id, state=state, who=who, why=why)
        self._fleet.state.write(replace(audit, text=f"{current.id}: {why}", **msgspec.to_builtins(more)))

    def plan(self, terms: Terms, view: FleetView, replaces: str = "") -> Maintenance:
        others = [m for m in self._all.values() if m.id != replaces]
        return maintenance.plan(self._fleet.state.new_id("m"), terms, view, others, replaces)


class QuarantineRecords:
    """Put nodes into quarantine and release them. Raises `Refused`."""

    def __init__(self, fleet: KnownFleet) -> None:
        self._fleet, self._state = fleet, fleet.state.maintenance

    def hardware(self, name: str) -> Hardware:
        """Return the node's hardware as last reported, possibly to an earlier controller."""
        facts = self._fleet.state.facts.get(name) or FactsRecord(node=name)
        node = self._fleet.nodes.get(name)
        identities = (facts.devices or {}) | self._fleet.devices.identities(name)
        return hardware_of(node.status.serial if node and node.status else facts.serial or "", identities)

    def check_replaced(self, name: str, before: Hardware) -> None:
        if why := not_replaced(name, before, self.hardware(name), self._state.cases.values()):
            raise Refused("same-host", why)

    def enter(self, name: str, reason: str, who: str) -> None:
        """Quarantine a node. One that is already quarantined keeps its ticket, deadline and attempts."""
        now_unix_s = self._fleet.clock.unix_s()
        case = self._state.cases.get(name) or QuarantineCase(
            node=name,
            reason=reason,
            since_unix_s=now_unix_s,
            due_unix_s=now_unix_s + self._fleet.policy.quarantine.repair_h * HOUR_S,
            hardware=self.hardware(name),
            incidents=[self.ticket("quarantine", name, f"is in quarantine: {reason}")],
        )
        self.record_change(replace(case, reason=reason, test=""), "entered", reason, who)

    def release(self, name: str, why: str, who: str) -> None:
        """Release a node from quarantine. Its cordon stays."""
        if case := self._state.cases.get(name):
            self.record_change(case, "released", why, who)
            for incident in case.incidents:
                close_incident(self._fleet.state, incident, f"{name} is out of quarantine: {why}")

    def ticket(self, kind: str, name: str, what: str) -> str:
        """Open a ticket as an incident, so that notify.toml routes and escalates it and reports its end."""
        ticket, serial = self._fleet.state.new_id("i"), self.hardware(name).get("chassis", "unknown")
        open_incident(self._fleet.state, ticket, kind, name, "", f"{name} (serial {serial}) {what}")
        return ticket

    def record_change(self, case: QuarantineCase, state: str, why: str, who: str) -> None:
        self._fleet.state.write(quarantine_record(case, state, f"{state}: {why}", who))
