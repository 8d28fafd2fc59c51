"""Plan, apply, abort, roll back and resume runs."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import OURS
from gridctl.control.runs.cordons import cordon, uncordon
from gridctl.control.runs.executor import Driver
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.rollout import journal_rollout
from gridctl.errors import GridctlError, Refused
from gridctl.journal.rollout import by_standbys
from gridctl.journal.state import POLICY, close_incident
from gridctl.model import topics
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.fleet import Node, join_names
from gridctl.model.plans import DryCall, Gate, Plan, Request
from gridctl.model.records import NEXT_SPARE, Audit, GateRecord, LeaseRecord, Note
from gridctl.model.recovery.quorum import QUORUM_LOST
from gridctl.model.runs import ENDS, Run
from gridctl.model.security.attestation import REFUSAL
from gridctl.runbook import attestation
from gridctl.runbook.attestation import why_worse
from gridctl.runbook.engine import gates
from gridctl.runbook.engine.dry_run import dry_run, dry_run_remaining, leases
from gridctl.runbook.engine.events import Event, Halted, RollbackRequested, Started
from gridctl.runbook.engine.machine import RunState, check_can_roll_back, done
from gridctl.runbook.engine.progress import ended_record
from gridctl.runbook.engine.scope import Scope, scope_of
from gridctl.runbook.swap import preflight
from gridctl.runbook.swap.selection import refuse_if_fatal

log = logging.getLogger("gridctl.control")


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


class RunManager:
    """Starts a `Driver` for each run, one start at a time."""

    def __init__(self, fleet: FleetState, planner: Planner, monitor: IncidentMonitor) -> None:
        self._fleet, self._journal_state = fleet, fleet.state
        self._planner, self._monitor = planner, monitor
        self.out_of_space: set[str] = set()  #: runs that a full disk has interrupted
        self._drivers: dict[str, Driver] = {}
        self._runs: dict[str, asyncio.Task[None]] = {}
        self._applying = asyncio.Lock()
        self._next_spare = NextSpare(fleet, planner, self.apply)
        self._tasks: set[asyncio.Task[None]] = set()  #: also of runs that have ended and are followed up
        #: Takes back the spares that proofs have borrowed, and returns whether there were any.
        self.free_spares: Callable[[], Awaitable[bool]] = lambda: asyncio.sleep(0, False)
        #: Asks the scheduler about a job, and raises `Refused` if that has ended it.
        self.check_not_over: Callable[[str], Awaitable[None]] = lambda _: asyncio.sleep(0)
        fleet.lease.on_user_lost = self.halt

    async def close(self) -> None:
        """Cancel the runs. They stay in the journal as interrupted."""
        await cancel_all(*self._tasks)

    async def plan(self, request: Request, *, poll_only: set[str] | None = None) -> Plan:
        """Make a plan, polling only the nodes of `poll_only` if given. Raises `Refused` with all blockers."""
        self._check_may_plan()
        try:
            return await self._planner.plan(request, poll_only)
        except Refused as error:
            if error.code != "no-spare" or request.traits.borrows or not await self.free_spares():
                raise
        return await self._planner.plan(request, poll_only)

    async def preview(self, request: Request) -> Plan:
        """Like `plan`, but open no incident and claim no spare. The plan cannot be applied."""
        self._check_may_plan()
        return await self._planner.preview(request)

    def _check_may_plan(self) -> None:
        self._fleet.checks.config_and_journal()
        if why := self._fleet.tls_identity.read_only_reason:
            raise Refused("forbidden", f"planning queries the ranks, which needs the operator role: {why}")

    def dry_run(self, plan_id: str) -> list[DryCall]:
        """Return the calls that the plan would make. Raises `Refused` for an unknown plan."""
        plan = self._journal_state.plan(plan_id)
        return dry_run(plan, self._involved_urls(plan))

    def _involved_urls(self, plan: Plan) -> dict[str, str]:
        involved = scope_of(plan, self._fleet.nodes).nodes
        return {name: url for name, url in self._fleet.files.urls.items() if name in involved}

    def dry_run_control(self, run: str, verb: str) -> list[DryCall]:
        """Return the calls that abort, rollback or resume would make now. Raises `Refused` if they would."""
        plan = self._unfinished_plan(run, verb)
        state = self._state(run, plan)
        if verb != "resume":
            check_can_roll_back(state)
        elif run in self._drivers:
            raise _already_running(run)
        taken = [] if run in self._drivers else leases(self._involved_urls(plan))
        return taken + dry_run_remaining(plan, state.progress, self._fleet.files.urls, back=verb != "resume")

    async def apply(
        self, plan_id: str, gate: Gate, *, just_made: bool = False, next_spare: bool = True
    ) -> Run:
        """Start a plan's run. Raises `Refused` without changing anything.

        Pass `just_made` if the plan was made just now from a fresh poll, to skip polling again.
        With `next_spare`, the confirmation also covers other spares if the plan's fails attestation.
        """
        self._fleet.checks.may_act()
        self._fleet.checks.config_and_journal()
        await self.check_not_over(self._journal_state.plan(plan_id).job)
        just_made = just_made and not self._applying.locked()
        async with self._applying:
            plan = self._journal_state.plan(plan_id)
            if plan_id in self._journal_state.previews:
                text = "was only a preview: make it again, without --dry-run and not in read-only mode"
                raise Refused("not-now", f"plan {plan_id} {text}")
            if used := self._journal_state.run_of_plan.get(plan_id):
                raise Refused("used-plan", f"plan {plan_id} was applied as run {used}: make a new plan")
            if withdrawn := self._journal_state.waiting_drains.withdrawn.get(plan_id):
                raise Refused("stale-plan", f"{withdrawn}. See `gridctl incident show {plan.incident}`")
            gates.check_confirmation(plan, gate)
            gates.check_no_other_run(plan.node, plan.job, self._journal_state.open_runs())
            gates.check_nodes(plan, self._journal_state.claims(self._fleet.clock.unix_s()))
            known = {name: self._fleet.nodes[name] for name in plan.nodes & self._fleet.nodes.keys()}
            nodes = known if just_made else await self._fleet.poll.poll_now(plan.nodes)
            self._fleet.checks.refuse_frozen(plan.job)
            gates.check_lease_free(self._fleet.lease.holder, nodes.values())
            refuse_if_fatal(
                [
                    b
                    for node in nodes.values()
                    for b in preflight.node_blockers(node, plan.job, self._fleet.policy)
                ]
            )
            gates.check_fresh(plan, self._fleet.clock.unix_s(), nodes)
            attestation.check_covered(plan, self._fleet.policy)
            if plan.assume_dead:
                gates.check_still_unreachable(plan, await self._fleet.poll.poll_now({plan.node}))
            await self._make_way(plan, gate.who)
            run = self._fleet.state.new_id("r")
            scope = scope_of(plan, self._fleet.nodes)
            await self._fleet.ops.take_lease(run, scope)
            try:
                self._fleet.lease.check_granted(plan.nodes, scope.voters)
                self._journal_state.write(GateRecord.of(gate, incident=plan.incident, plan=plan.id, run=run))
                self._record_lease(plan, run, scope)
            except Refused:
                await self._fleet.lease.drop(run)
                raise
            if next_spare and plan.incident:
                self._journal_state.attestations.confirmations[run] = gate
            return await self._drive(run, plan, Started(gate.who), gate.who)

    async def _make_way(self, plan: Plan, who: str) -> None:
        """End the runs on the plan's nodes that only protect a job. Raises `Refused` if the plan can wait."""
        state = self._journal_state
        can_wait = who == POLICY and (plan.traits.borrows or plan.traits.protects)
        for run in list(filter(state.gives_way, state.unfinished_runs())):
            other = state.run(run)
            if other.state not in ENDS and state.plan(other.plan).nodes & {plan.node, *plan.nodes}:
                if can_wait and state.plan(other.plan).traits.borrows:
                    raise Refused("busy", f"run {run} has not ended: see `gridctl run show {run}`")
                await self.discard(run, f"it gave way to plan {plan.id}")

    async def wait(self, run: str, timeout_s: float) -> None:
        """Return when the run has ended or is held, or after the timeout."""
        if task := self._runs.get(run):
            await asyncio.wait([task], timeout=timeout_s)

    async def abort(self, run: str, gate: Gate) -> Run:
        """Abort a run before its commit. Raises `Refused`."""
        return await self._undo(run, gate, "aborted")

    async def rollback(self, run: str, gate: Gate) -> Run:
        """Undo a run's steps, before its commit. Raises `Refused`."""
        return await self._undo(run, gate, "rolled-back")

    async def resume(self, run: str, gate: Gate) -> Run:
        """Resume an interrupted or held run. Raises `Refused`."""
        self._fleet.checks.config_and_journal()
        plan = self._confirmed_plan(run, gate, "resume")
        await self.check_not_over(plan.job)
        if run in self._drivers:
            raise _already_running(run)
        return await self._restart_driver(run, plan, Started(gate.who, accept=True), gate)

    async def discard(self, run: str, why: str) -> None:
        """End a run wherever it is, because its job is about to be killed. Raises `Refused`."""
        await cancel_all(self._runs.get(run))
        found = self._journal_state.run(run)
        steps = self._journal_state.plan(found.plan).steps
        ends = [call for step in steps for call in step.calls if call.kind == "run.end"]
        try:
            with skip_if_refused(f"releasing the nodes of run {run}"):  # a run's hold on a node also expires
                if ends:
                    await self._fleet.ops.take_lease(run, Scope.of_nodes(call.node for call in ends))
                    await self._fleet.ops.run_all(ends, found.who, run)
        finally:
            await self._fleet.lease.drop(run)
        self._journal_state.write(ended_record(found, "aborted", "aborted", why))

    async def cordon(self, node: str, gate: Gate) -> Node:
        """Cordon a node. Raises `Refused`."""
        self._fleet.checks.may_act()
        self._fleet.checks.config_and_journal()
        async with self._applying:
            return await cordon(self._fleet, self._fleet.ops, node, gate)

    async def uncordon(self, node: str, gate: Gate, *, repaired: bool = True) -> Node:
        """Uncordon a repaired node. Raises `Refused`."""
        self._fleet.checks.may_act()
        self._fleet.checks.config_and_journal()
        async with self._applying:
            return await uncordon(self._fleet, self._fleet.ops, node, gate, repaired=repaired)

    def halt(self, code: str, text: str, run: str = "") -> None:
        """Stop driving this run, or else every run: the lease is lost."""
        for name, driver in self._drivers.items():
            if run in ("", name):
                driver.post(Halted(code, text))

    def _record_lease(self, plan: Plan, run: str, scope: Scope) -> None:
        lease = self._fleet.lease
        fence, granted = (
            max(map(lease.fence_on, scope.nodes)),
            sorted(scope.nodes.intersection(lease.granted)),
        )
        record = LeaseRecord(
            incident=plan.incident, run=run, fence=fence, holder=lease.holder, granted=granted
        )
        self._journal_state.write(record)

    async def _drive(self, run: str, plan: Plan, event: Event, who: str) -> Run:
        driver = Driver(self._fleet, run, plan, who)
        self._drivers[run] = driver
        self._journal_state.driven.add(run)
        self._monitor.expect(plan.handover, plan.incident, run)
        task = self._runs[run] = asyncio.create_task(self._drive_to_end(run, plan, driver, event))
        self._tasks.add(task)
        task.add_done_callback(partial(self._forget, run))
        await asyncio.sleep(0)  # let the run write its first record
        if run not in self._journal_state.runs:
            await task
            problem = driver.halted
            raise Refused(problem.code if problem else "journal", problem.text if problem else "not started")
        return self._journal_state.run(run)

    async def _drive_to_end(self, run: str, plan: Plan, driver: Driver, event: Event) -> None:
        try:
            await driver.drive(event)
        finally:
            self._journal_state.driven.discard(run)
            del self._drivers[run], self._runs[run]
        if problem := driver.halted:
            log.warning("run %s was interrupted: %s", run, problem.text)
            if problem.code == "disk-full" and run in self._journal_state.runs:
                self.out_of_space.add(run)
            with skip_if_refused(f"journaling the interruption of run {run}"):
                text = f"run {run} was interrupted: {problem.text}; continue with `gridctl run resume {run}`"
                note = Note(incident=plan.incident, run=run, text=text, topic=topics.RUN_INTERRUPTED)
                self._journal_state.write(note)
        ended = self._journal_state.runs.get(run)
        if ended and ended[1].state in ENDS and ended[1].code == REFUSAL:
            await self._fleet.lease.drop(run)
            with skip_if_refused(f"trying the next spare after run {run}"):
                if await self._next_spare.after(run):
                    return
        if ended and self._closes(plan, ended[1].state):
            with skip_if_refused(f"closing incident {plan.incident}"):
                close_incident(self._journal_state, plan.incident, f"run {run} is {ended[1].state}")
        await self._fleet.lease.drop(run)

    def _forget(self, run: str, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        self._journal_state.attestations.confirmations.pop(run, None)

    def _closes(self, plan: Plan, run_state: str) -> bool:
        found = self._journal_state.incidents.get(plan.incident)
        if found is None or found.kind == NODE_DRAINED:  # other jobs may still be on its node
            return False
        if found.kind == QUORUM_LOST:  # one replica more may not be enough
            return False
        if found.kind == "manual":
            return run_state in ENDS
        if plan.repeats_steps:  # only the repeated steps show whether it has helped
            return False
        recovery = self._journal_state.recoveries.open.get(plan.job)
        if recovery and recovery.incident == found.id:  # the ladder closes it once the job makes progress
            return False
        # After a fence the job is still stalled, and a proof repairs nothing.
        return run_state == "done" and not (plan.traits.fences or plan.traits.borrows)

    def _confirmed_plan(self, run: str, gate: Gate, verb: str) -> Plan:
        """Check the confirmation for changing a run and return the run's plan. Raises `Refused`."""
        self._fleet.checks.may_act()
        gates.check_confirmed(self._journal_state.run(run).node, gate)
        return self._unfinished_plan(run, verb)

    def _unfinished_plan(self, run: str, verb: str) -> Plan:
        """Return the plan of an unfinished run. Raises `Refused`."""
        found = self._journal_state.run(run)
        if found.state == "done":
            raise done(run, self._journal_state.plan(found.plan))
        if found.state in ENDS:
            raise Refused("not-now", f"run {run} has ended ({found.state}): there is nothing to {verb}")
        return self._journal_state.plan(found.plan)

    async def _undo(self, run: str, gate: Gate, end: str) -> Run:
        plan = self._confirmed_plan(run, gate, "undo")
        driver = self._drivers.get(run)
        if driver is None:  # only the journal knows what the run has done
            self._fleet.checks.config_and_journal()
        check_can_roll_back(self._state(run, plan))
        event = RollbackRequested(gate.who, gate.reason, end)
        if driver is None:
            return await self._restart_driver(run, plan, event, gate)
        self._audit(end, run, plan, gate)
        driver.post(event)
        return self._journal_state.run(run)

    def _state(self, run: str, plan: Plan) -> RunState:
        driver = self._drivers.get(run)
        return driver.state if driver else Driver(self._fleet, run, plan, "").state

    async def _restart_driver(self, run: str, plan: Plan, event: Event, gate: Gate) -> Run:
        """Start a driver for a run that has none."""
        async with self._applying:
            if run in self._drivers:  # another request has resumed it meanwhile
                raise _already_running(run)
            await self._fleet.poll.poll_now(plan.nodes)
            scope = scope_of(plan, self._fleet.nodes)
            await self._fleet.ops.take_lease(run, scope)
            try:
                what = "resume" if isinstance(event, Started) else "rollback"
                self._audit(what, run, plan, gate)
                self._record_lease(plan, run, scope)
            except Refused:
                await self._fleet.lease.drop(run)
                raise
            return await self._drive(run, plan, event, gate.who)

    def _audit(self, what: str, run: str, plan: Plan, gate: Gate) -> None:
        audit = Audit(what=what, incident=plan.incident, run=run, who=gate.who, reason=gate.reason)
        self._journal_state.write(replace(audit, text=f"{gate.who}: {gate.reason}"))


def _already_running(run: str) -> Refused:
    return Refused("not-now", f"run {run} is already running: there is nothing to resume")
