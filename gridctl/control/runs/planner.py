"""Make plans: query the sessions that would move, then have the runbook build the plan."""

from collections.abc import Collection, Mapping

import msgspec

from gridagent.wire.rehearsal import is_rehearsal
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.control.runs import admission, command_plans, handover_plans, loans, restart_plans
from gridctl.control.runs.placement import Candidates
from gridctl.control.runs.plan_inputs import Inputs, concerned, survey_for
from gridctl.errors import Refused
from gridctl.journal.state import open_incident
from gridctl.model.fleet import JobIndex, Node, join_names
from gridctl.model.plans import Plan, Request
from gridctl.model.records import Audit, PlanRecord
from gridctl.model.runbooks import RESTART, RUNBOOKS, traits_of
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.runbook import attestation, skipping
from gridctl.runbook.engine import gates
from gridctl.runbook.quorum import selection as rejoin

#: A builder for each of `RUNBOOKS`.
BUILDERS = handover_plans.BUILDERS | restart_plans.BUILDERS | command_plans.BUILDERS
_LOAN_ROUNDS = 4
_LACK_OF_SPARES = ("no-spare", "spare-barred", "other-user", "other-tenant")


class Planner:
    """Makes a plan for any runbook."""

    def __init__(
        self, fleet: FleetState, monitor: IncidentMonitor, assessor: Assessor, candidates: Candidates
    ) -> None:
        self._fleet, self._monitor, self._assessor, self._candidates = fleet, monitor, assessor, candidates

    async def plan(
        self, request: Request, poll_only: set[str] | None = None, without: Collection[str] = ()
    ) -> Plan:
        """Return a digested plan, journaled with its incident. Raises `Refused` without writing anything.

        If `poll_only` is given, only those nodes are polled again. No rank goes to a node in `without`.
        """
        plan = await self._build(request, poll_only, preview=False, without=without)
        if is_rehearsal(plan.job):
            stop = f"gridctl rehearse --stop {plan.job.partition('.')[0]}"
            raise Refused("not-now", f"{plan.job} is only a rehearsal; `{stop}` frees its nodes")
        state = self._fleet.state
        if state.incidents.get(plan.incident) is None:
            open_incident(state, plan.incident, "manual", plan.node, plan.job, _title(request, plan))
        # Record the power now: samples are later thinned to hours, and a year takes seconds to read.
        power_w = self._fleet.devices.gpu_power_w(plan.nodes)
        state.write(PlanRecord(incident=plan.incident, gpu_power_w=power_w, plan=msgspec.to_builtins(plan)))
        for node in attestation.passed_over(self._fleet.nodes, self._fleet.policy) if plan.moves else ():
            if node.attestation_problem:
                admission.report(state, node.name, node.attestation_problem)
        return plan

    async def plan_without_incident(self, request: Request, without: Collection[str] = ()) -> Plan:
        """Like `plan`, for a rehearsal or for routine work. Nobody is notified."""
        plan = await self._build(request, None, preview=False, without=without)
        plan = gates.with_digest(msgspec.structs.replace(plan, incident=""))
        self._fleet.state.write(PlanRecord(incident="", plan=msgspec.to_builtins(plan)))
        return plan

    async def preview(self, request: Request) -> Plan:
        """Return a plan that cannot be applied, and journal only an audit line. Raises `Refused`."""
        plan = await self._build(request, None, preview=True)
        state = self._fleet.state
        if state.incidents.get(plan.incident) is None:
            plan = msgspec.structs.replace(plan, incident="")
        text = f"previewed: {plan.purpose}"
        state.write(Audit(what="dry-run", who=request.who, id=plan.id, node=plan.node, text=text))
        state.keep_preview(plan)
        return plan

    async def _build(
        self, request: Request, poll_only: set[str] | None, *, preview: bool, without: Collection[str] = ()
    ) -> Plan:
        """Build again after spares were started in the pool, or taken back there for a stalled job."""
        fleet = self._fleet
        for _ in range(_LOAN_ROUNDS):
            try:
                return await self._build_once(request, poll_only, preview=preview, without=without)
            except loans.NeedsLoans as need:
                await loans.lend(fleet, need.job, need.places, request.who)
            except Refused as error:
                if error.code == "no-spare" and without and not request.traits.grows:
                    text = f"the spare on {join_names(without)} has failed attestation, and apart from it"
                    raise Refused(error.code, f"{text} {error.text}") from error
                is_urgent = request.job in fleet.state.recoveries.open or request.traits.needs_stall
                idle = [spare for spare in loans.idle_loans(fleet) if spare.seat.lent_to != request.job]
                if preview or not (is_urgent and idle and error.code in _LACK_OF_SPARES):
                    raise
                await loans.take_back(fleet, idle)
        raise Refused("no-spare", "the spares that the pool has started did not stay parked: see their logs")

    async def _build_once(
        self, request: Request, poll_only: set[str] | None, *, preview: bool, without: Collection[str] = ()
    ) -> Plan:
        if request.traits.resets:  # it concerns no job, so it needs none of what follows
            return await command_plans.plan_reset(self._fleet, request)
        if request.runbook not in RUNBOOKS:
            has = f"this version has {', '.join(RUNBOOKS)} and reset"
            raise Refused("bad-request", f"there is no runbook {request.runbook}: {has}")
        request = skipping.checked(request)
        if request.incident:
            self._fleet.state.incident(request.incident)
        polled = await (
            survey_for(self._fleet.poll, request)
            if poll_only is None
            else self._fleet.poll.poll_now(poll_only)
        )
        nodes = {**self._fleet.nodes, **polled}
        if await self._fleet.tenancy.settle(request.job, request.node):
            nodes = dict(self._fleet.nodes)
        places_state = request.traits.takes_spares or attestation.stores_state(request)
        if self._fleet.policy.attestation_mode == "require" and places_state:
            await self._fleet.attestor.ensure(concerned(request, nodes) & polled.keys())
            nodes = dict(self._fleet.nodes)
        nodes |= {name: _without_spares(nodes[name]) for name in nodes.keys() & without}
        inputs = Inputs(self._fleet, self._monitor, self._assessor, self._candidates, nodes, preview)
        try:
            if job := rejoin.quorum_job(request, nodes):
                return _with_stall(await handover_plans.plan_rejoin(inputs, request, job), nodes)
            return _with_stall(await _build_or_restart(inputs, request), nodes)
        except AgentUnreachable as error:
            raise Refused("node-unreachable", f"{error}: unknown, not failed; nothing was changed") from error
        except AgentRefused as error:
            raise Refused(error.code, error.text) from error


async def _build_or_restart(inputs: Inputs, request: Request) -> Plan:
    """Restart a job whose ranks were asked to move, or which was asked to grow, and cannot do so live."""
    launch = (
        restart_plans.launch_on(inputs, request) if request.traits.replaces or request.traits.grows else None
    )
    if launch is None or request.shrink or request.source:
        return await BUILDERS[request.runbook](inputs, request)
    job = JobIndex(inputs.nodes.values()).get(launch.job)
    if request.traits.grows:
        is_live = launch.sizes is None or bool(job and job.absent)
        return await BUILDERS[request.runbook if is_live else RESTART](inputs, request)
    try:
        why = job.why_not_live if job else "its script has no Session"
        if not why:
            return await BUILDERS[request.runbook](inputs, request)
    except Refused as error:
        may_shrink = launch.sizes is not None and error.code in _LACK_OF_SPARES and not request.to
        is_stalled = request.traits.needs_stall
        if is_stalled or not (may_shrink or error.code in restart_plans.NOT_LIVE):
            raise
        why = error.text
    plan = await restart_plans.plan_restart(inputs, restart_plans.in_place_of(request, launch))
    notes = [f"{launch.job} cannot move live: {why}", *plan.notes]
    return gates.with_digest(msgspec.structs.replace(plan, notes=notes))


def _with_stall(plan: Plan, nodes: Mapping[str, Node]) -> Plan:
    """Count from the last step: a frozen rank stalls its job long before it is killed."""
    job = JobIndex(nodes.values()).get(plan.job) if plan.standing else None
    steps = [r.t_step_unix_s - nodes[r.node].skew_s for r in (job.ranks if job else ()) if r.t_step_unix_s]
    if not steps:
        return plan
    cost = msgspec.structs.replace(plan.cost, stalled_s=max(0.0, plan.created_unix_s - max(steps)))
    return msgspec.structs.replace(plan, cost=cost)


def _without_spares(node: Node) -> Node:
    if node.status is None:
        return node
    runners = [runner for runner in node.status.runners if runner.state != "idle"]
    status = msgspec.structs.replace(node.status, spares=[], runners=runners)
    return msgspec.structs.replace(node, status=status)


def _title(request: Request, plan: Plan) -> str:
    """Return the title of the incident that a plan opens."""
    devices = ", ".join(plan.devices)
    if request.traits.resets:
        goal = f"a reset of {devices} on {plan.node}" if devices else "a reboot"
    elif traits_of(plan.requested_runbook).adapts:
        goal = f"a swap of {plan.job} off {f'{devices} of ' if devices else ''}{plan.node}"
    else:
        goal = f"a plan: {plan.purpose}"
    return f"{request.who or 'an unknown user'} requested {goal}"
