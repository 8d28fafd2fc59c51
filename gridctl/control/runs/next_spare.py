"""Try the next spare after a run was rolled back because its own failed attestation."""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.risk import OURS
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.rollout import journal_rollout
from gridctl.errors import GridctlError, Refused
from gridctl.journal.rollout import by_standbys
from gridctl.journal.state import POLICY
from gridctl.model.fleet import join_names
from gridctl.model.plans import Gate, Plan
from gridctl.model.records import NEXT_SPARE, Audit
from gridctl.model.runs import Run
from gridctl.model.security.attestation import REFUSAL
from gridctl.runbook.attestation import why_worse


class NextSpare:
    """Each try leaves out all nodes that failed before it, so the tries end with the spares."""

    def __init__(
        self, fleet: FleetState, planner: Planner, apply: Callable[[str, Gate], Awaitable[Run]]
    ) -> None:
        self._fleet, self._planner, self._apply = fleet, planner, apply
        self._records = fleet.state.attestations

    async def after(self, name: str) -> bool:
        """Follow up a run that has stopped. Returns whether it led to another plan. Raises `Refused`."""
        state, gate = self._fleet.state, self._records.confirmations.get(name)
        if gate is None or name not in state.runs:
            return False
        run, failed = state.run(name), self._records.failed.get(name, set())
        confirmed = state.plan(run.plan)
        if (run.state, run.code) != ("aborted", REFUSAL) or failed.isdisjoint(run.targets):
            return False
        if confirmed.request is None or confirmed.request.to or name in state.operator_runs:
            return False
        plan, started = None, ""
        try:
            if state.incident(run.incident).state != "open":
                raise Refused("not-now", f"incident {run.incident} is closed")
            plan = await self._planner.plan(replace(confirmed.request, incident=run.incident), without=failed)
            if why := self._objections(confirmed, plan, gate):
                text = f"the next spare needs an operator: {'; '.join(why)}. Use `{plan.apply_command}`"
            else:
                started = (await self._apply(plan.id, replace(gate, digest=plan.digest, yes=True))).id
                targets = join_names({move.target.node for move in plan.moves})
                text = f"run {started} tries {targets} instead, under the confirmation of run {name}"
        except GridctlError as error:
            text = f"no other spare can be tried: {error}"
        state.write(
            Audit(what=NEXT_SPARE, incident=run.incident, run=name, who=POLICY, id=started, text=text)
        )
        return plan is not None

    def _objections(self, confirmed: Plan, plan: Plan, gate: Gate) -> list[str]:
        fleet, why = self._fleet, why_worse(confirmed, plan)
        if gate.who == POLICY and not by_standbys(plan):
            journal_rollout(fleet)
            why.append(fleet.state.rollout.why_plan_waits(fleet.policy, plan))
            status = fleet.nodes[plan.node].status
            if status and status.cordoned and status.cordon_owner != OURS:
                why.append(f"{plan.node} is cordoned by {status.cordon_owner or 'somebody'}")
        return list(filter(None, why))
