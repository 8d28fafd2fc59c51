"""Compare what a job computes twice after a restart or a recovery, and go down the ladder if it differs."""

import asyncio
import time
from collections.abc import Iterator

import msgspec

from gridagent.wire.proof import DIFFERS, IDENTICAL, NOISE
from gridagent.wire.rulings import Evidence, Ground
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.detect.job.findings import STEPS_DIFFER, steps_differ_finding
from gridctl.errors import Refused
from gridctl.journal.repeats import NOTHING_COMPARED, OF_OTHER_SIZE, is_compared_later
from gridctl.journal.state import close_incident
from gridctl.model.fleet import Job
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.records import Note
from gridctl.model.recovery.launches import launches
from gridctl.model.refusals import PASSING
from gridctl.model.runbooks import RESTART, ROLLBACK
from gridctl.model.runs import Incident, Run
from gridctl.runbook.engine import repeats
from gridctl.runbook.engine.repeats import Repeats

#: A run is followed for this long after its start: a large job needs minutes to load a checkpoint.
_FOLLOWED_S = 3600.0
#: So many steps are compared. Noise grows with each further one.
_STEPS = 5
#: After a passing refusal, the next rung is tried again for this long.
_PASSING_S = 120.0
#: A restart that has differed within this time shows that no rung is exact for the job.
_HOPELESS_S = 86_400.0


class RepeatedSteps:
    """One per controller. Verdicts, and the rungs that were tried, are in the journal."""

    def __init__(self, fleet: FleetState, monitor: IncidentMonitor, runs: RunManager) -> None:
        self._fleet, self._state, self._monitor, self._runs = fleet, fleet.state, monitor, runs
        self._settled: set[str] = set()  #: runs that need nothing more
        self._tasks: dict[str, asyncio.Task[None]] = {}  #: by job

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()
        if self._fleet.read_only:
            return
        jobs = {job.name: job for job in self._monitor.jobs if job.state == "training"}
        newest: dict[str, tuple[str, Plan]] = {}
        for name, plan in self._moves_since(time.time() - _FOLLOWED_S):
            newest.setdefault(plan.job, (name, plan))
        self._settled &= {name for name, _ in newest.values()}
        for name, plan in newest.values():
            if name not in self._settled and plan.job in jobs and plan.job not in self._tasks:
                self._follow(self._state.run(name), plan, jobs[plan.job])

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _moves_since(self, since_unix_s: float) -> Iterator[tuple[str, Plan]]:
        """Yield the runs that have restarted a job or given it a new generation, newest first."""
        for run in reversed(self._state.run_outlines.values()):
            if run.started_unix_s < since_unix_s:
                return
            if run.state == "done" and run.plan.moves_job:
                yield run.id, self._state.plans[run.plan.id]

    def _follow(self, run: Run, plan: Plan, job: Job) -> None:
        if is_compared_later(plan) and run.id not in self._state.repeats.verdicts:
            if found := self._compare(run, plan, job):
                self._conclude(run, job, found)
        elif run.repeats != DIFFERS or _key("answered", run) in self._state.journaled_keys:
            self._settled.add(run.id)
        elif _key("reported", run) not in self._state.journaled_keys:
            self._report(run, plan)
        elif incident := self._incident_of(job):
            self._tasks[job.name] = asyncio.create_task(self._answer(run, plan, job, incident))

    def _compare(self, run: Run, plan: Plan, job: Job) -> Repeats | None:
        """Return None if nothing can be said, or not yet."""
        if plan.resize:
            return OF_OTHER_SIZE
        proof = self._state.proofs.newest(job)
        may_vary = any(rank.seat.gpu for rank in job.ranks) or bool(proof and proof.verdict == NOISE)
        if plan.traits.restarts or plan.repeats_steps:
            return self._compare_steps(run, plan, job, may_vary=may_vary)
        compared = {rank.rank: rank.protection.aborted_step for rank in job.ranks}
        found = {rank: one for rank, one in compared.items() if one and one.epoch == plan.epoch_to}
        return None if plan.may_differ else repeats.compare_aborted(found, may_vary=may_vary)

    def _compare_steps(self, run: Run, plan: Plan, job: Job, *, may_vary: bool) -> Repeats | None:
        known_until_unix_s = run.started_unix_s
        if self._is_next_rung(run):  # what the rung before has computed is the history that differs
            moves = self._moves_since(time.time() - _FOLLOWED_S)
            tries = (self._state.run(name) for name, other in moves if other.job == job.name)
            differing = [one.started_unix_s for one in tries if one.repeats == DIFFERS]
            known_until_unix_s = min([known_until_unix_s, *differing])
        elif plan.repeats_steps or job.skips:  # the steps had gone wrong, and are meant to differ
            return None
        launch = launches(self._fleet.nodes.values()).get(job.name)
        resized_unix_s = self._state.sizes.changed_unix_s(job.name)
        known = (max(launch.launched_unix_s if launch else 0.0, resized_unix_s), known_until_unix_s)
        log, ranks = self._fleet.steps, [rank.rank for rank in job.ranks]
        after = {rank: log.after_going_back(job.name, rank, run.started_unix_s, _STEPS) for rank in ranks}
        if any(len(steps) < _STEPS for steps in after.values()):
            return None
        earlier = {rank: log.history(job.name, rank, *known) for rank in ranks}
        found = repeats.compare(earlier, after, may_vary=may_vary)
        # A script that loads its own checkpoint may count from 0 again.
        is_renumbered = plan.traits.restarts and not _resumes_from_ours(plan) and not after[ranks[0]][0].step
        if found is None or (found.verdict == DIFFERS and is_renumbered):
            return NOTHING_COMPARED
        return found

    def _conclude(self, run: Run, job: Job, found: Repeats) -> None:
        text = f"the repeated steps of run {run.id}: {found.text}"
        value = msgspec.to_builtins(found)
        self._state.write(Note(incident=run.incident, run=run.id, job=job.name, text=text, repeats=value))
        if self._is_next_rung(run) and found.verdict in (IDENTICAL, NOISE):
            close_incident(self._state, run.incident, text)

    def _is_next_rung(self, run: Run) -> bool:
        incident = self._state.incidents.get(run.incident)
        return incident is not None and incident.kind == STEPS_DIFFER

    def _report(self, run: Run, plan: Plan) -> None:
        """Nobody is woken if the script's own checkpoint is not exact, since many are not."""
        is_ours = not plan.traits.restarts or _resumes_from_ours(plan)
        finding = steps_differ_finding(time.time(), run, severity="critical" if is_ours else "warning")
        self._monitor.report(finding)
        # Retention then keeps a checkpoint from before the run, however long a person needs to decide.
        note = _note(run, "reported", finding.why[0])
        self._state.write_once(msgspec.structs.replace(note, suspect_since_unix_s=run.started_unix_s))

    def _incident_of(self, job: Job) -> Incident | None:
        incidents = self._state.incidents.open()
        return next((one for one in incidents if one.job == job.name and one.kind == STEPS_DIFFER), None)

    async def _answer(self, run: Run, plan: Plan, job: Job, incident: Incident) -> None:
        """Take the job back to before the steps that differ, by the next rung that there is."""
        with skip_if_refused(f"taking {job.name} back after run {run.id}", repeats=True):
            refusals = [why] if (why := self._why_not_further(plan, job)) else []
            for runbook in [] if refusals else _next_rungs(plan, job):
                try:
                    await self._apply(runbook, run, job, incident)
                except Refused as error:
                    if error.code in PASSING and time.time() - run.ended_unix_s < _PASSING_S:
                        raise
                    refusals.append(error.text)
                else:
                    return
            text = f"{job.name} trains on as it is: {'; '.join(refusals)}"
            self._state.write_once(_note(run, "answered", text, incident.id))

    def _why_not_further(self, plan: Plan, job: Job) -> str:
        policy, nodes = self._fleet.policy, {rank.node for rank in job.ranks}
        if plan.traits.restarts:
            return "a restart is the last rung"
        if not policy.unattended:
            return 'only auto = "unattended" takes a job further back'
        for name, earlier in self._moves_since(time.time() - _HOPELESS_S):
            if (
                earlier.job == job.name
                and earlier.traits.restarts
                and self._state.run(name).repeats == DIFFERS
            ):
                return f"its restart in run {name} was not exact either"
        return self._state.rollout.why_not_armed(policy, job.name, nodes)

    async def _apply(self, runbook: str, run: Run, job: Job, incident: Incident) -> None:
        self._fleet.checks.may_start(job.name)
        request = Request(
            runbook=runbook, job=job.name, incident=incident.id, who=PROPOSER, before_step=run.repeats_step
        )
        plan = await self._runs.plan(request)
        if plan.blockers:
            raise Refused("not-armed", "; ".join(blocker.text for blocker in plan.blockers))
        evidence = Evidence(Ground.BAD_STATE, run.repeats_text)
        started = await apply_by_policy(self._fleet, self._runs, plan, evidence, just_made=True)
        text = f"run {started.id} takes the next rung: {plan.purpose}"
        self._state.write_once(_note(run, "answered", text, incident.id))


def _note(run: Run, event: str, text: str, incident: str = "") -> Note:
    return Note(incident=incident or run.incident, job=run.job, text=text, key=list(_key(event, run)))


def _key(event: str, run: Run) -> tuple[str, ...]:
    return STEPS_DIFFER, event, run.id


def _next_rungs(plan: Plan, job: Job) -> list[str]:
    return [ROLLBACK, RESTART] if job.replication and not plan.uses_snapshot else [RESTART]


def _resumes_from_ours(plan: Plan) -> bool:
    return any(call.args.get("resume") for step in plan.steps if step.name == "start" for call in step.calls)
