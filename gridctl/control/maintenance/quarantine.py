"""Quarantine nodes, test them and release them. The journal is authoritative; agents catch up."""

import asyncio
import contextlib
from typing import Any

from msgspec.structs import replace

from gridagent.common.plural import plural
from gridctl.assess.handover_limits import DAY_S
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.maintenance.purge import QuarantinePurges
from gridctl.control.maintenance.state import MaintenancePlans, QuarantineRecords
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Node, active_ranks, state_of
from gridctl.model.maintenance import Maintenance, MaintenanceRequest
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.calls import to_node


def why_repeat_offender(fleet: KnownFleet, name: str) -> str:
    """Return why a node's record calls for a quarantine, or "". Only new trouble undoes a release."""
    state = fleet.state
    released_unix_s = state.maintenance.released_unix_s.get(name, 0.0)
    if state.record.crashes_unix_s(name) > released_unix_s:
        return "ranks kept crashing on it"
    faults = state.record.faults_since(name, fleet.clock.unix_s() - 30 * DAY_S)
    if len(faults) < fleet.policy.quarantine.faults_30d or faults[-1][0] < released_unix_s:
        return ""
    return f"{plural(len(faults), 'fault')} in 30 days ({', '.join(sorted({kind for _, kind in faults}))})"


class QuarantineManager:
    """One per controller. Its methods raise `Refused`."""

    def __init__(
        self, fleet: KnownFleet, ops: Operations, plans: MaintenancePlans, records: QuarantineRecords
    ) -> None:
        self._fleet, self._ops, self._state = fleet, ops, fleet.state.maintenance
        self._plans, self._records = plans, records
        self._purges = QuarantinePurges(fleet, ops)
        self._marking: asyncio.Task[None] | None = None

    async def handle(self, verb: str, request: MaintenanceRequest) -> Any:
        """Handle a verb of /v1/quarantine. Return all cases; for `return`, the maintenance that tests it."""
        fleet, name, gate = self._fleet, request.node, request.gate
        if verb != "list":
            fleet.checks.may_start("fleet")
            gates.check_confirmed(name, gate)
            if not await fleet.poll.poll_now({name}) and name not in self._state.cases:
                raise Refused("unknown-node", f"the fleet has no node {name!r}; `gridctl nodes` lists them")
            if verb == "add":
                self._records.enter(name, gate.reason, gate.who)
                await self._mark([name])
            elif name not in self._state.cases:
                raise Refused("not-now", f"{name} is not in quarantine: see `gridctl quarantine list`")
            elif verb == "return":
                return await self._start_test(request)
            else:
                self._records.release(name, f"untested: {gate.reason}", gate.who)
                await self._cordon(name, "released from quarantine, untested", quarantine=False)
        return [self._purges.flagged(case) for case in self._state.cases.values()]

    async def tick(self) -> None:
        fleet, cases = self._fleet, self._state.cases
        if fleet.read_only:
            return
        for node in fleet.nodes.values():
            if node.name not in cases and (why := self._quarantine_reason(node)):
                self._records.enter(node.name, why, POLICY)
        for case in list(cases.values()):
            if fleet.clock.unix_s() > case.due_unix_s and not case.incidents[1:]:
                why = f"is still in quarantine after its deadline ({case.incidents[0]}): {case.reason}"
                ticket = self._records.ticket("quarantine_overdue", case.node, why)
                self._records.record_change(
                    replace(case, incidents=[*case.incidents, ticket]), "overdue", why, POLICY
                )
        self._purges.tick()
        if cases and (self._marking is None or self._marking.done()):
            self._marking = asyncio.create_task(self._mark(list(cases)))

    async def close(self) -> None:
        await self._purges.close()
        await cancel_all(self._marking)

    def _quarantine_reason(self, node: Node) -> str:
        """Return why to quarantine a repeat offender without ranks, or "". Uncordoned nodes need `auto`."""
        state, policy = self._fleet.state, self._fleet.policy
        is_down = state.record.given_up(node.name) or state.record.crashes_unix_s(node.name)
        if not (is_down and (why := why_repeat_offender(self._fleet, node.name))):
            return ""
        armed = not state.rollout.why_not_armed(policy, "", [node.name])
        out = state_of(node) == "cordoned" or (armed and node.reachable)
        runners = node.status.runners if node.status else []
        if not out or active_ranks(node) or any(r.state == "running" and not r.gone for r in runners):
            return ""
        if any(state.run(run).node == node.name for run in state.unfinished_runs()):
            return ""
        return why

    async def _start_test(self, request: MaintenanceRequest) -> Maintenance:
        """Start an acceptance test. It is counted first, so that a crash does not grant an extra attempt."""
        fleet, name = self._fleet, request.node
        test = await self._plans.plan_test(name, request.terms.soak_s)
        if (case := self._state.cases.get(name)) is None:
            raise Refused("not-now", f"{name} was released just now")
        if request.terms.work == "replace":
            self._records.check_replaced(name, case.hardware)
            case = replace(case, hardware=self._records.hardware(name), attempts=0)
        if case.attempts >= fleet.policy.quarantine.attempts_max:
            text = (
                f"{name} has used up its {plural(case.attempts, 'attempt')} with this hardware:"
                " replace a part (--replaced)"
            )
            raise Refused("not-now", f"{text}, or release it untested (`gridctl quarantine release {name}`)")
        self._records.record_change(
            replace(case, attempts=case.attempts + 1, test=test.id),
            "attempt",
            request.gate.reason,
            request.gate.who,
        )
        return self._plans.confirm(self._plans.write(test, request.gate.who), request.gate)

    async def _mark(self, names: list[str]) -> None:
        for name in names:
            node, case = self._fleet.nodes.get(name), self._state.cases.get(name)
            if node and case and state_of(node) in ("ready", "cordoned"):
                await self._cordon(name, f"quarantine ({case.incidents[0]}): {case.reason}", quarantine=True)

    async def _cordon(self, name: str, reason: str, *, quarantine: bool) -> None:
        """Cordon the node, best effort: the mark is retried at the next tick and ends with the cordon."""
        if node := self._fleet.nodes.get(name):
            with contextlib.suppress(GridctlError):
                self._fleet.checks.may_start("fleet")
                args = {"reason": reason, "quarantine": quarantine}
                await self._ops.run_leased(to_node(node, "node.cordon", "", args), POLICY)
                await self._fleet.poll.poll_now({name})
