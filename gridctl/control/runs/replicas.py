"""Watch the jobs that take quorum steps: journal who is left out, and replace dead replicas.

Starting a job with quorum steps is what arms this, not `auto`. A live process is never killed here.
"""

import asyncio
from collections.abc import Iterator

from gridagent.common.backoff import backoff_s
from gridagent.common.plural import plural
from gridagent.wire.quorum import QUORUM_STEPS
from gridctl.assess.handover_limits import HOUR_S
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.detect.job.replicas import Absence, absences, outcome, why_not_dead
from gridctl.errors import Refused
from gridctl.journal.state import close_incident, open_incident
from gridctl.model.fleet import spares
from gridctl.model.health.findings import Finding
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.records import FindingRecord, Note
from gridctl.model.recovery.quorum import LEFT_OUT, QUORUM_LOST
from gridctl.model.runs import Incident
from gridctl.runbook.engine.gates import ACCEPTED

#: The ranks of a job that is starting, ending or being cancelled come and go within this time.
SETTLE_S = 3.0
RETRY_S = 5.0


class ReplicaKeeper:
    """One per controller. Incidents and the count of tries are in the journal, and survive a restart."""

    def __init__(
        self, fleet: KnownFleet, monitor: IncidentMonitor, planner: Planner, runs: RunManager
    ) -> None:
        self._fleet, self._monitor, self._planner, self._runs = fleet, monitor, planner, runs
        self._since_s: dict[tuple[str, str], float] = {}  #: by `Absence.key`
        self._retry_s: dict[str, float] = {}  #: by incident
        self._obstacles: dict[str, str] = {}  #: by incident
        self._tasks: dict[str, asyncio.Task[None]] = {}  #: by job

    async def tick(self) -> None:
        """Raises `Refused` if the journal cannot be written."""
        state, now_s = self._fleet.state, self._fleet.clock.monotonic_s()
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()
        found = {one.key: one for job in self._monitor.jobs for one in absences(job)}
        self._since_s = {key: self._since_s.get(key, now_s) for key in found}
        busy = {state.plan(state.runs[run][0]).job for run in state.driven if run in state.runs}
        busy.update(self._tasks)
        self._close_resolved(found, busy)
        for key, absence in found.items():
            job, for_s = absence.job.name, now_s - self._since_s[key]
            if for_s < SETTLE_S or (absence.kind == LEFT_OUT and job in busy):
                continue
            incident = self._incident(key) or self._open(absence)
            if absence.kind == QUORUM_LOST or incident.state != "open":
                continue
            self._escalate(incident, absence)
            if now_s >= self._retry_s.get(incident.id, 0.0) and job not in self._tasks:
                self._tasks[job] = asyncio.create_task(self._try(incident, absence, for_s))

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _incident(self, key: tuple[str, str]) -> Incident | None:
        """Return the open incident, or one that a person has closed during this absence."""
        now_unix_s = self._fleet.clock.unix_s()
        for incident in self._fleet.state.incidents.recent(now_unix_s):
            if _key(incident) != key:
                continue
            during = (
                now_unix_s - incident.closed_unix_s < self._fleet.clock.monotonic_s() - self._since_s[key]
            )
            if incident.state == "open" or during or (incident.verdict and incident.kind == LEFT_OUT):
                return incident
        return None

    def _open(self, absence: Absence) -> Incident:
        name, state = self._fleet.state.new_id("i"), self._fleet.state
        found = absence.finding(
            self._fleet.clock.unix_s() - (self._fleet.clock.monotonic_s() - self._since_s[absence.key])
        )
        open_incident(state, name, found.kind, found.node, found.job, absence.title)
        self._journal(name, found)
        return state.incident(name)

    def _journal(self, incident: str, found: Finding) -> None:
        self._fleet.state.write(FindingRecord.of(found, incident=incident))

    def _close_resolved(self, found: dict[tuple[str, str], Absence], busy: set[str]) -> None:
        for incident in self._fleet.state.incidents.open():
            key = _key(incident)
            if key is None or key in found or incident.job in busy or incident.reopened_by:
                continue
            job = next((job for job in self._monitor.jobs if job.name == incident.job), None)
            if why := outcome(job, all_reported=all(node.status for node in self._fleet.nodes.values())):
                close_incident(self._fleet.state, incident.id, f"{incident.job}: {why}")
                self._retry_s.pop(incident.id, None)
                self._obstacles.pop(incident.id, None)

    def _escalate(self, incident: Incident, absence: Absence) -> None:
        """Raise the severity once, which is what gets the incident notified. A stall has its own page."""
        overdue = (
            self._fleet.clock.unix_s() - incident.opened_unix_s >= self._fleet.policy.quorum.notify_after_s
        )
        why = self._obstacles.get(incident.id)
        if overdue and why and absence.job.state == "training" and len(incident.findings) == 1:
            self._journal(incident.id, absence.finding(self._fleet.clock.unix_s(), why))

    async def _try(self, incident: Incident, absence: Absence, for_s: float) -> None:
        state, wait_s = self._fleet.state, RETRY_S
        try:
            for code, text in self._restraints(incident, absence, for_s):
                raise Refused(code, text)
            plan = await self._plan(absence)
            wait_s = self._fleet.policy.plan_expiry_s  # or plans that nobody applies would fill the journal
            if why := [b.text for b in plan.blockers if b.code not in (QUORUM_STEPS, *ACCEPTED)]:
                raise Refused("not-confirmed", f"its plan needs an operator: {'; '.join(why)}")
            wait_s = RETRY_S
            await apply_by_policy(self._fleet, self._runs, plan, absence.title, next_spare=False)
        except Refused as error:
            self._obstacles[incident.id] = error.text
            key, text = [LEFT_OUT, incident.id, error.code], f"not replaced yet: {error.text}"
            state.write_once(Note(incident=incident.id, code=error.code, text=text, key=key))
        finally:
            unused_plans = len(incident.plans) - len(incident.runs)
            pause_s = backoff_s(1 + unused_plans, RETRY_S, 64 * RETRY_S)
            self._retry_s[incident.id] = self._fleet.clock.monotonic_s() + max(wait_s, pause_s)

    def _restraints(self, incident: Incident, absence: Absence, for_s: float) -> Iterator[tuple[str, str]]:
        """Yield (code, text) for what leaves the replica to a person."""
        fleet, job = self._fleet, absence.job.name
        state, policy = fleet.state, fleet.policy.quorum
        if not policy.replace:
            yield "disarmed", "policy.toml sets replace = false under [quorum]"
        if fleet.read_only:
            yield "read-only", fleet.read_only
        if why := why_not_dead(absence, for_s, policy.silent_s):
            yield "not-dead", why
        fleet.checks.may_start(job)
        runs = state.runs_of(job)
        tries = sum(
            run.plan.traits.quorum
            and run.plan.who == PROPOSER
            and abs(fleet.clock.unix_s() - run.started_unix_s) < HOUR_S
            for run in runs
        )
        if tries >= policy.job_hour:
            yield (
                "capped",
                f"{plural(tries, 'try', 'tries')} within an hour, [quorum] allows {policy.job_hour}",
            )
        recent = (run.id for run in runs if not run.ended or run.ended_unix_s > incident.opened_unix_s)
        for run in map(state.run, recent):
            if run.id in state.unfinished_runs():
                yield "busy", f"run {run.id} is {run.state}"
            if run.code == "aborted" and run.ended_unix_s > incident.opened_unix_s:
                yield "aborted", f"run {run.id} was {run.text}"

    async def _plan(self, absence: Absence) -> Plan:
        """Use no spare on a faulty node, and prefer nodes where no earlier try has failed."""
        state, job = self._fleet.state, absence.job.name
        rank = absence.ranks[0].rank
        request = Request(runbook="recover-rank", job=job, rank=rank, who=PROPOSER)
        runs = (run for i in state.incidents.open() if i.job == job for run in map(state.run, i.runs))
        with_spares = {spare.node for spare in spares(self._fleet.nodes.values())}
        faulty = {node for node in with_spares if self._monitor.verdict(node) == "faulty"}
        if failed := {node for run in runs if run.state != "done" for node in run.targets}:
            try:
                return await self._planner.plan(request, without=failed | faulty)
            except Refused:
                pass  # there is no other
        return await self._planner.plan(request, without=faulty)


def _key(incident: Incident) -> tuple[str, str] | None:
    if incident.kind not in (LEFT_OUT, QUORUM_LOST):
        return None
    return incident.job, next((str(found.get("whose", "")) for found in incident.findings), "none")
