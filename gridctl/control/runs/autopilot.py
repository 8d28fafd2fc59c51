"""Unattended operation: make plans for decisions and, if armed, apply them and resume interrupted runs.

Otherwise journal a note that an operator must act.
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from gridagent.wire.rehearsal import is_rehearsal
from gridagent.wire.rulings import Evidence, Ground
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.freezes import frozen_scopes
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.risk import Assessor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.rollout import journal_rollout
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.errors import Refused
from gridctl.journal.rollout import by_standbys, needs_auto
from gridctl.journal.state import POLICY
from gridctl.model import topics
from gridctl.model.fleet import JobIndex, join_names, ranks_of
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Decision
from gridctl.model.plans import PROPOSER, Gate, Plan, Request
from gridctl.model.records import Note, given
from gridctl.model.recovery.launches import launches
from gridctl.model.refusals import PASSING
from gridctl.model.runbooks import RESTART
from gridctl.model.runs import Incident, Run
from gridctl.runbook.engine.gates import reasons_against_auto
from gridctl.runbook.standby import covered, nodes_to_poll

#: Transient refusals: nodes answer again, or another action ends.
_TRANSIENT = ("no-lease", "node-unreachable", "not-now", "frozen", "disk-full")
#: A new leader leaves an operator's run alone if it has stood still for longer: much may have changed.
INHERIT_S = 3600.0


class Autopilot:
    """One per controller. `apply` ensures that at most one run starts per plan."""

    def __init__(self, fleet: KnownFleet, assessor: Assessor, runs: RunManager) -> None:
        self._fleet, self._assessor, self._runs = fleet, assessor, runs
        self._applying = asyncio.Lock()
        self._unplanned: dict[str, str] = {}  #: incident -> last journaled refusal code
        #: runs have no driver when a controller starts
        self._interrupted = set(fleet.state.unfinished_runs())
        self._inherited: set[str] = set()
        self._out_of_space: set[str] = set()

    # ----------------------------------------------------------------------------------------------
    # Decisions

    async def propose(self, incident: Incident, decision: Decision) -> bool:
        """Plan for a swap decision, and apply the plan if armed. Returns False if that was refused."""
        fleet = self._fleet
        if (taken := await self._take_over(incident, decision)) is not None:
            return taken
        open_plan = fleet.state.open_plan(incident.id, fleet.clock.unix_s())
        if self._unplanned.get(incident.id) == "stale-plan" and open_plan and open_plan.who == PROPOSER:
            open_plan = None
        if open_plan and (open_plan.who != PROPOSER or not fleet.policy.auto):
            return True
        try:
            choice = self._assessor.choice_for(fleet.state.incident(incident.id))
            devices = [decision.device] if choice.action == "evacuate_device" else []
            request = Request(
                node=decision.node, job=decision.job, devices=devices, incident=incident.id, who=PROPOSER
            )
            plan = open_plan or await self._runs.plan(request)
            # Planning polled all nodes again: a silent one may be back, a spare may have appeared, or the
            # plan may need an operator.
            if by_standbys(plan) and (taken := await self._take_over(incident, decision)) is not None:
                return taken
            choice = self._assessor.choice_for(fleet.state.incident(incident.id))
            plan = await self.or_restart(plan)
            operator_reasons = self._reasons_against_auto(plan, fleet.policy.auto_steps_lost_max)
            run = None
            async with self._applying:  # a criterion may trip while a plan waits for its turn
                journal_rollout(fleet)
                unarmed = fleet.state.rollout.why_plan_waits(fleet.policy, plan)
                if choice.automatic and not (operator_reasons or unarmed):
                    reason = decision.why[0] if decision.why else decision.kind
                    ground = Ground.EXIT if plan.standing else Ground.HARDWARE
                    run = await self._apply(plan, Evidence(ground, reason))
                elif fleet.policy.auto and unarmed:
                    self._leave_to_operator(plan, [unarmed, *operator_reasons])
                elif fleet.policy.auto:
                    self._request_operator(plan, operator_reasons or choice.why[:1])
            if run and fleet.policy.unattended:
                await self._restart_if_failed(run.id, plan)
        except Refused as error:
            self._journal_refusal(incident, decision, error)
            return False
        return True

    def may_refusal_pass(self, incident: str) -> bool:
        """Return whether the reason why `propose` was last refused may be gone in a moment."""
        return self._unplanned.get(incident) in PASSING

    async def apply_if_armed(
        self, plan: Plan, evidence: Evidence, objections: list[str], prepare: Callable[[], Awaitable[None]]
    ) -> None:
        """Apply a swap that no fault calls for, within the same caps and rollout. Raises `GridctlError`.

        `prepare` runs only for a swap that is about to start, and outside the lock: a recovery must not wait.
        """
        if self._may_apply(plan, objections):
            await prepare()
            async with self._applying:
                if self._may_apply(plan, objections):
                    await self._apply(plan, evidence)

    async def _apply(self, plan: Plan, evidence: Evidence) -> Run:
        """A live swap stops no rank, and so needs no ruling."""
        stops = plan.traits.restarts or plan.standing
        return await apply_by_policy(self._fleet, self._runs, plan, evidence if stops else evidence.text)

    def _reasons_against_auto(self, plan: Plan, steps_lost_max: int = 0) -> list[str]:
        return reasons_against_auto(plan, steps_lost_max, may_restart=self._fleet.policy.unattended)

    async def or_restart(self, plan: Plan) -> Plan:
        """Return a restart in place of a live swap that would wait for a person, if there can be one."""
        if (
            self._fleet.policy.unattended
            and plan.has_cutover
            and reasons_against_auto(plan)
            and not plan.standing
        ):
            with skip_if_refused(f"planning a restart in place of {plan.id}"):
                return await self._plan_restart(plan)
        return plan

    async def _plan_restart(self, swap: Plan) -> Plan:
        request = Request(node=swap.node, job=swap.job, devices=swap.devices, incident=swap.incident)
        return await self._runs.plan(replace(request, runbook=RESTART, who=PROPOSER))

    async def _restart_if_failed(self, name: str, swap: Plan) -> None:
        """Try once more by a restart, unless the job has stalled and is the ladder's. Raises `Refused`."""
        state = self._fleet.state
        await self._runs.wait(name, INHERIT_S)
        has_runners = swap.job in launches(self._fleet.nodes.values())
        if (
            state.run(name).state != "aborted"
            or name in state.operator_runs
            or not (swap.has_cutover and has_runners)
        ):
            return
        plan = await self._plan_restart(swap)
        if not (
            plan.standing
            or self._reasons_against_auto(plan)
            or state.rollout.why_plan_waits(self._fleet.policy, plan)
        ):
            reason = f"run {name} could not move the ranks live"
            await self._apply(plan, Evidence(Ground.HARDWARE, reason))

    def _may_apply(self, plan: Plan, objections: list[str]) -> bool:
        """Journal the reason if not."""
        fleet = self._fleet
        if not fleet.policy.auto:
            text = f"plan {plan.id} waits for confirmation. {_how_to_apply(plan)}"
            self._fleet.state.write_once(Note(incident=plan.incident, text=text, key=["proposed", plan.id]))
            return False
        fleet.checks.may_start(plan.job)
        journal_rollout(fleet)
        why = [
            *objections,
            *self._reasons_against_auto(plan),
            *self._assessor.restraints(plan.node, plan.job),
        ]
        if unarmed := fleet.state.rollout.why_plan_waits(fleet.policy, plan):
            self._leave_to_operator(plan, [unarmed, *why])
        elif why:
            self._request_operator(plan, why, plan.id)
        return not (unarmed or why)

    async def _take_over(self, incident: Incident, decision: Decision) -> bool | None:
        """Let hot standbys take over; adding them is what arms this. Returns None if they do not apply."""
        fleet = self._fleet
        if fleet.read_only or decision.node not in fleet.nodes:
            return None
        source = fleet.nodes[decision.node]
        if not any(rank.state in ("lost", "unknown") for rank in ranks_of(source)):
            return None
        for job in JobIndex(fleet.nodes.values()).on(source):
            missing = covered(job, fleet.nodes) if decision.job in ("", job.name) else []
            if not any(rank.node == decision.node for rank in missing):
                continue
            silent = [rank.node for rank in missing if rank.state == "unknown"]
            request = Request(runbook="fence", node=decision.node, job=job.name, who=PROPOSER)
            if decision.action == RECOVER:
                node = silent[0] if silent else decision.node
                request = replace(
                    request, runbook="recover-rank", node=node, incident=incident.id, assume_dead=bool(silent)
                )
            elif decision.kind != "peer_unreachable" or not silent or job.state == "standing":
                continue
            try:
                plan = await self._runs.plan(
                    request, poll_only=nodes_to_poll(job, fleet.nodes, fleet.clock.unix_s())
                )
                if plan.has_cutover and not by_standbys(plan):
                    return None
                reason = f"a standby takes over: {decision.why[0]}"
                await apply_by_policy(
                    self._fleet, self._runs, plan, reason, just_made=plan.has_cutover and not plan.assume_dead
                )
            except Refused as error:
                self._journal_refusal(incident, decision, error)
                return False
            return True
        return None

    def _journal_refusal(self, incident: Incident, decision: Decision, error: Refused) -> None:
        if self._unplanned.get(incident.id) != error.code:  # otherwise already journaled
            self._unplanned[incident.id] = error.code
            text = f"no plan for {decision.node}: {error.text}"
            with skip_if_refused(f"journaling why incident {incident.id} has no plan"):
                self._fleet.state.write(Note(incident=incident.id, code=error.code, text=text))

    def _request_operator(self, plan: Plan, why: list[str], *occasion: str) -> None:
        """Journal once that an operator must apply the plan. Raises `Refused`."""
        text = (
            f"operator needed: plan {plan.id} is not applied automatically, although `auto` is armed:"
            f" {'; '.join(why)}. {_how_to_apply(plan)}"
        )
        blockers = sorted(blocker.code for blocker in plan.blockers)
        key = ["person", plan.incident, plan.job, plan.node, plan.epoch_from, *blockers, *occasion]
        note = Note(incident=plan.incident, text=text, topic=topics.OPERATOR_NEEDED, key=key)
        self._fleet.state.write_once(note)

    def _leave_to_operator(self, plan: Plan, why: list[str]) -> None:
        """Journal once that the rollout holds the plan back. Raises `Refused`."""
        text = f"operator needed: plan {plan.id} waits for confirmation: {'; '.join(why)}"
        key = ["unarmed", plan.id]
        note = Note(incident=plan.incident, topic=topics.OPERATOR_NEEDED, unarmed_plan=plan.id, key=key)
        self._fleet.state.write_once(replace(note, text=f"{text}. {_how_to_apply(plan)}"))

    # ----------------------------------------------------------------------------------------------
    # Runs interrupted by a controller's exit

    def inherit(self) -> None:
        """Take the unfinished runs over from another leader. Those that an operator confirmed go on too."""
        state = self._fleet.state
        self._interrupted = set(state.unfinished_runs())
        self._inherited = {name for name in self._interrupted if not is_rehearsal(state.run(name).job)}

    async def resume_interrupted(self) -> None:
        """Resume each of gridctl's own interrupted runs, once. Raises `Refused` on a journal error.

        Completed steps are in the journal. Calls in flight are answered from the agents' journals, because
        operation ids are derived from the run and step names.
        """
        self._take_up_runs_out_of_space()
        for name in sorted(self._interrupted):
            run = self._fleet.state.run(name)
            if run.state not in ("interrupted", "running") or name in self._fleet.state.driven:
                self._interrupted.discard(name)
            elif not (self._is_automatic(run) or self._is_inherited(run)):
                self._journal_waiting(
                    run, "person", "an operator started it or intervened, and must decide what to do"
                )
                self._interrupted.discard(name)
            elif blocker := self._resume_blocker(run):
                self._journal_waiting(run, *blocker)
            else:
                await self._resume(run)

    def _take_up_runs_out_of_space(self) -> None:
        """An operator's run is left to that operator, who has got the error."""
        self._out_of_space &= self._interrupted
        while self._runs.out_of_space:
            run = self._fleet.state.run(self._runs.out_of_space.pop())
            if self._is_automatic(run):
                self._out_of_space.add(run.id)
                self._interrupted.add(run.id)

    async def _resume(self, run: Run) -> None:
        reason = f"the controller that was executing run {run.id} exited"
        if run.id in self._out_of_space:
            reason = f"a full disk had interrupted run {run.id}"
        try:
            if not await self._undo_if_due(run, reason):
                await self._runs.resume(run.id, Gate(who=POLICY, reason=reason, yes=True))
        except Refused as error:
            if run.id not in self._fleet.state.driven:
                self._journal_waiting(run, error.code, error.text)
            if error.code in _TRANSIENT:
                return
        self._interrupted.discard(run.id)

    async def _undo_if_due(self, run: Run, reason: str) -> bool:
        """Undo a run for which the last leader had acknowledged that, unless it is too late.

        Likewise after a full disk, which may have outlasted the run's cause.
        """
        request = self._fleet.state.continuity.undo_requests.get(run.id)
        if request is None and run.id not in self._out_of_space:
            return False
        try:
            self._runs.dry_run_control(run.id, "rollback")
        except Refused:
            return False
        gate = Gate(who=POLICY, reason=reason, yes=True)
        if request:
            gate = Gate(who=given(request.who), reason=given(request.reason), yes=True)
        undo = self._runs.abort if request and request.what == "aborted" else self._runs.rollback
        await undo(run.id, gate)
        return True

    def _is_inherited(self, run: Run) -> bool:
        active_unix_s = self._fleet.state.continuity.active_unix_s.get(run.id, 0.0)
        return run.id in self._inherited and self._fleet.clock.unix_s() - active_unix_s < INHERIT_S

    def _journal_waiting(self, run: Run, code: str, why: str) -> None:
        """Journal that the run is not resumed, once per reason and step."""
        step = next((step.name for step in reversed(run.steps) if step.started_unix_s), "")
        where = f" in step {step}" if step else ""
        text = (
            f"run {run.id} by {run.who or 'an unknown user'} was interrupted{where} when its controller"
            f" exited, and is waiting: {why}. Continue it with `gridctl run resume {run.id}`, or undo it"
            f" with `gridctl run rollback {run.id}`"
        )
        key = ["interrupted", run.id, step, code]
        if self._fleet.state.continuity.goes_on(run.id):  # only a new note stops it from showing as running
            self._fleet.state.journaled_keys.discard(tuple(key))
        note = Note(incident=run.incident, run=run.id, text=text, topic=topics.RUN_INTERRUPTED, key=key)
        self._fleet.state.write_once(note)

    def _is_automatic(self, run: Run) -> bool:
        """Return whether the run was started by policy and no operator has intervened."""
        return run.who == POLICY and run.id not in self._fleet.state.operator_runs

    def _resume_blocker(self, run: Run) -> tuple[str, str] | None:
        """Return (code, text) for why this controller may not resume its own run, or None if it may."""
        fleet = self._fleet
        plan = fleet.state.plan(run.plan)
        by_auto = self._is_automatic(run) and needs_auto(plan)
        if by_auto and (why := fleet.state.rollout.why_plan_waits(fleet.policy, plan)):
            return "disarmed", why if fleet.policy.auto else "`auto` is not armed any more"
        if why := fleet.read_only:
            return "read-only", why
        if frozen := frozen_scopes(fleet.state, run.job, fleet.nodes.values()):
            return "frozen", f"{join_names(frozen)} is frozen"
        silent = self._unreachable_nodes(run)
        return ("node-unreachable", f"no answer yet from {join_names(silent)}") if silent else None

    def _unreachable_nodes(self, run: Run) -> set[str]:
        """Return the run's unreachable nodes that are worth waiting for.

        The source may well be dead after the commit. A node that is known to be lost will never answer, so
        the run goes on, and ends as it would have under its first controller.
        """
        plan, nodes = self._fleet.state.plan(run.plan), self._fleet.nodes
        done = {step.name for step in run.steps if step.state == "done"}
        committed = any(step.commits and step.name in done for step in plan.steps)
        left = {plan.node} if committed or plan.assume_dead else set()
        members = {member.node for member in plan.members} - left
        silent = {name for name in members if name not in nodes or not nodes[name].reachable}
        return silent - self._fleet.role.lost_nodes() if silent else silent


def _how_to_apply(plan: Plan) -> str:
    return (
        f"Run `gridctl swap apply {plan.id}`; if the plan has expired,"
        f" `gridctl fix {plan.incident or plan.job}` makes another"
    )
