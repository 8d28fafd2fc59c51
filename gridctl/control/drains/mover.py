"""Keep a swap proposed for each job on a drained node, and apply it where `auto` is armed."""

import contextlib
from functools import partial

from msgspec.structs import replace

from gridagent.wire.rulings import Evidence, Ground
from gridctl.control.drains.guard import Guard
from gridctl.control.drains.situations import jobs_by_node
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.manager import Schedulers
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY, JournalState, close_incident, open_incident
from gridctl.model.cluster.drains import DRAIN_WAIT, NODE_DRAINED, Drain
from gridctl.model.fleet import Job
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.records import DrainWaitAudit, Note
from gridctl.runbook.drains.proposals import why_not_again, why_outdated
from gridctl.runbook.engine.gates import check_no_other_run

#: Planning polls the job's nodes, so a refusal is not retried at every tick.
_RETRY_S = 10.0


class Mover:
    """Serves the oldest drain first. A job has one run at a time, so its nodes take turns."""

    def __init__(
        self, fleet: KnownFleet, runs: RunManager, autopilot: Autopilot, schedulers: Schedulers, guard: Guard
    ) -> None:
        self._fleet, self._runs, self._autopilot = fleet, runs, autopilot
        self._schedulers, self._guard = schedulers, guard
        self._retry_s: dict[tuple[str, str], float] = {}  #: by incident and job

    async def tick(self) -> None:
        state = self._fleet.state
        self._retry_s = {
            key: at_s for key, at_s in self._retry_s.items() if at_s > self._fleet.clock.monotonic_s()
        }
        drains = dict(state.waiting_drains.by_node)
        for node, jobs in jobs_by_node(self._fleet, drains).items():
            drain = drains[node]
            for job in jobs:
                if not self._is_due(drain) or (drain.incident, job.name) in self._retry_s:
                    continue
                try:
                    await self._move(drain, job)
                except GridctlError as error:
                    code = error.code if isinstance(error, Refused) else type(error).__name__
                    if code != "busy":
                        self._retry_s[drain.incident, job.name] = self._fleet.clock.monotonic_s() + _RETRY_S
                    text = f"{job.name} cannot leave {node} yet: {error}"
                    note_once(state, drain, f"{job.name} {code}", text)

    def _is_due(self, drain: Drain) -> bool:
        """Return whether the drain still waits, and no operator has closed its incident."""
        state = self._fleet.state
        incident = state.incidents.get(drain.incident)
        waits = state.waiting_drains.by_node.get(drain.node) == drain and not drain.expired
        return waits and self._fleet.policy.drains.enabled and bool(incident and incident.state == "open")

    async def _move(self, drain: Drain, job: Job) -> None:
        state = self._fleet.state
        # A proof gives way, and may well take longer than a pod's or a node's notice.
        runs_now = map(state.run, state.unfinished_runs())
        unfinished = [run for run in runs_now if not state.plan(run.plan).traits.borrows]
        if any(run.node == drain.node for run in unfinished):
            return
        check_no_other_run(drain.node, job.name, unfinished)
        if job.state != "training":  # a recovery has its own incident and rules
            raise Refused("not-now", f"it is {job.state}")
        plan = await self._proposal(drain, job.name)
        if not self._is_due(drain):
            if plan.incident == drain.incident and drain.node not in state.waiting_drains.by_node:
                withdraw(state, plan, "the drain has ended")
        elif plan.who == PROPOSER and not plan.standing:
            runs = (run.id for run in state.runs_of(job.name) if run.ended_unix_s >= drain.since_unix_s)
            ended = [(run, state.plans[run.plan]) for run in map(state.run, runs)]
            await self._autopilot.apply_if_armed(
                plan,
                Evidence(Ground.WANTED, drain.title),
                why_not_again(drain, job.name, ended),
                partial(self._prepare, drain, plan),
            )

    async def _proposal(self, drain: Drain, job: str) -> Plan:
        """Return the newest plan that still holds, or make one.

        The swap of a faulty node belongs to the fault's incident, so that the node is cordoned.
        """
        fleet, state = self._fleet, self._fleet.state
        known = state.incidents.open_for(drain.node, job)
        incident = known.id if known else drain.incident
        newest = None
        for plan in state.claims(fleet.clock.unix_s()).plans:
            if plan.incident not in (incident, drain.incident) or plan.job != job or not plan.moves_job:
                continue
            fault = "" if plan.incident == incident else f"{drain.node} has a fault, incident {incident}"
            if not (why := fault or why_outdated(plan, fleet.nodes, fleet.scheduling, fleet.clock.unix_s())):
                newest = plan
            elif plan.who == PROPOSER:
                withdraw(state, plan, why)
        request = Request(node=drain.node, job=job, incident=incident, who=PROPOSER)
        return newest or await self._runs.plan(request)

    async def _prepare(self, drain: Drain, plan: Plan) -> None:
        """Guard the spare, and ask the scheduler once more. Raises if the swap is no longer wanted."""
        with contextlib.suppress(GridctlError):  # without a guard, the swap is all the more urgent
            await self._guard.sync()
        view = await self._schedulers.poll_now()
        if drain.node not in view.drained_by_others() or not self._is_due(drain):
            raise Refused("stale-plan", "the drain has ended")
        if why := why_outdated(plan, self._fleet.nodes, view, self._fleet.clock.unix_s()):
            raise Refused("stale-plan", why)


def enter(journal: JournalState, drain: Drain, state: str, text: str) -> None:
    """Record a new state. The audit record comes last, since it is what makes the change final.

    Like `withdraw` and `note_once`, it raises `Refused`, and may be called again after a crash.
    """
    if state == "begun" and drain.incident and journal.incidents.get(drain.incident) is None:
        open_incident(journal, drain.incident, NODE_DRAINED, drain.node, "", drain.title)
    if state in ("lifted", "vacated") and drain.incident:
        for plan in journal.claims(journal.clock.unix_s()).plans:
            if plan.incident == drain.incident:
                withdraw(journal, plan, text)
        close_incident(
            journal, drain.incident, f"{'the drain' if state == 'lifted' else drain.node} is {state}"
        )
    audit = DrainWaitAudit(what=DRAIN_WAIT, node=drain.node, scheduler=drain.scheduler, state=state)
    journal.write(replace(audit, incident=drain.incident, who=POLICY, reason=drain.title, text=text))


def withdraw(journal: JournalState, plan: Plan, why: str) -> None:
    """Make a plan impossible to apply, which frees its spare."""
    text = f"plan {plan.id} is withdrawn: {why}"
    journal.write(Note(incident=plan.incident, withdrawn_plan=plan.id, text=text))


def note_once(journal: JournalState, drain: Drain, about: str, text: str) -> None:
    """Add a line to the drain's incident, unless it has one `about` this."""
    journal.write_once(Note(incident=drain.incident, text=text, key=[DRAIN_WAIT, drain.incident, about]))
