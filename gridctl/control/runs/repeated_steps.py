"""Compare what a job computes twice after a restart or a recovery, and go down the ladder if it differs."""

import asyncio
import math
from collections.abc import Iterator
from dataclasses import dataclass

import msgspec
from msgspec.structs import replace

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
from gridctl.journal.repeats import NOTHING_COMPARED, OF_OTHER_SIZE, is_compared_later, without_proof
from gridctl.journal.state import close_incident
from gridctl.model.fleet import ACTIVE_STATES, Job
from gridctl.model.plans import PROPOSER, Plan, Request
from gridctl.model.records import Note
from gridctl.model.recovery.launches import launches
from gridctl.model.refusals import PASSING
from gridctl.model.runbooks import RESTART
from gridctl.model.runs import PARTLY, Incident, Run
from gridctl.runbook.engine.repeats import Comparison, Repeats

#: A run's first repeated step is awaited for this long: a large job needs minutes to load a checkpoint.
_FOLLOWED_S = 3600.0
#: After a passing refusal, the next rung is tried again for this long.
_PASSING_S = 120.0
#: A restart that has differed within this time shows that no rung is exact for the job.
_HOPELESS_S = 86_400.0
_UNDONE = ("aborted", "rolled-back")


@dataclass
class _Open:
    """A run whose job has gone back, and has yet to repeat some steps."""

    run: str
    comparison: Comparison
    since_unix_s: dict[int, float]  #: by rank: the time of its first repeated step
    is_renumbered: bool  #: a script that loads its own checkpoint may count from 0 again


class RepeatedSteps:
    """One per controller. Verdicts, and the rungs that were tried, are in the journal."""

    def __init__(self, fleet: FleetState, monitor: IncidentMonitor, runs: RunManager) -> None:
        self._fleet, self._state, self._monitor, self._runs = fleet, fleet.state, monitor, runs
        self._settled: set[str] = set()  #: runs that need nothing more
        self._tasks: dict[str, asyncio.Task[None]] = {}  #: by job
        self._open: dict[str, _Open] = {}  #: by job
        self._newest: dict[str, str] = {}  #: job -> the run that is followed

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()
        if self._fleet.read_only:
            return
        self.compare()
        jobs = {job.name: job for job in self._monitor.jobs if job.state == "training"}
        for name, run_id in self._newest.items():
            if run_id not in self._settled and name in jobs and name not in self._tasks:
                self._follow(self._state.run(run_id), jobs[name])

    def compare(self, *, is_last: bool = False) -> None:
        """Compare the steps that have arrived. With `is_last`, no more will. Raises `Refused`."""
        newest: dict[str, str] = {}
        for name, plan in self._moves_since(self._fleet.clock.unix_s() - _FOLLOWED_S):
            newest.setdefault(plan.job, name)
        jobs = {job.name: job for job in self._monitor.jobs}
        unsettled = {
            job: run for job, run in self._newest.items() if job in jobs and self._is_unfinished(run)
        }
        self._newest = unsettled | newest
        self._settled &= set(self._newest.values())
        for name, one in list(self._open.items()):
            self._advance(name, jobs.get(name), is_last=is_last or self._newest.get(name) != one.run)
        for name, run_id in self._newest.items():
            is_known = run_id in self._settled or run_id in self._state.repeats.verdicts or name in self._open
            if not is_known and name in jobs:
                self._begin(self._state.run(run_id), jobs[name], is_last=is_last)

    def _is_unfinished(self, run_id: str) -> bool:
        """Repeating the steps may take hours, and a difference in the last of them is still answered."""
        repeats = self._state.repeats
        return run_id not in self._settled and (run_id in repeats.under_way or run_id in repeats.verdicts)

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _moves_since(self, since_unix_s: float) -> Iterator[tuple[str, Plan]]:
        """Yield the runs that have restarted a job or given it a new generation, newest first."""
        for run in reversed(self._state.run_outlines.values()):
            if run.started_unix_s < since_unix_s:
                return
            if run.state == "done" and run.plan.moves_job:
                yield run.id, self._state.plans[run.plan.id]

    def _follow(self, run: Run, job: Job) -> None:
        plan = self._state.plans[run.plan]
        if self._awaits_verdict(run, plan):
            return
        if run.repeats != DIFFERS or _key("answered", run) in self._state.journaled_keys:
            self._settled.add(run.id)
            return
        if _key("reported", run) not in self._state.journaled_keys:
            self._report(run, plan)
        elif incident := self._incident_of(job):
            self._tasks[job.name] = asyncio.create_task(self._answer(run, plan, job, incident))

    def _awaits_verdict(self, run: Run, plan: Plan) -> bool:
        return run.id not in self._state.repeats.verdicts and (run.is_comparing or is_compared_later(plan))

    def _begin(self, run: Run, job: Job, *, is_last: bool) -> None:
        plan = self._state.plans[run.plan]
        if not self._awaits_verdict(run, plan):
            return
        proof = self._state.proofs.newest(job)
        may_vary = any(rank.seat.gpu for rank in job.ranks) or bool(proof and proof.verdict == NOISE)
        if plan.resize:
            self._conclude(run, job, OF_OTHER_SIZE)
        elif (plan.repeats_steps or (job.skips and plan.traits.restarts)) and not self._is_next_rung(run):
            if run.is_comparing:  # the later steps had gone wrong, and are meant to differ
                self._conclude(run, job, Repeats(verdict=run.repeats, text=run.repeats_text))
        elif plan.traits.restarts or plan.repeats_steps or run.is_comparing:
            may_vary = may_vary or (run.is_comparing and (plan.is_noisy or not plan.bit_identical))
            if opened := self._opened(run, plan, job, may_vary=may_vary):
                self._open[job.name] = opened
                self._advance(job.name, job, is_last=is_last)

    def _opened(self, run: Run, plan: Plan, job: Job, *, may_vary: bool) -> _Open | None:
        """Return None until the job has gone back, and each rank has reported a step since."""
        known_until_unix_s = math.inf
        if self._is_next_rung(run):  # what the rung before has computed is the history that differs
            tries = (self._state.run(one.id) for one in self._state.runs_of(job.name) if one.plan.moves_job)
            opened_unix_s = self._state.incident(run.incident).opened_unix_s
            differing = [one for one in tries if one.repeats == DIFFERS]
            first = [one for one in differing if one.started_unix_s < opened_unix_s][-1:] or differing[-1:]
            known_until_unix_s = min((one.started_unix_s for one in first), default=math.inf)
        log, ranks = self._fleet.steps, [rank.rank for rank in job.ranks]
        found = {rank: log.first_after_going_back(job.name, rank, run.started_unix_s) for rank in ranks}
        firsts = {rank: entry for rank, entry in found.items() if entry}
        if not firsts or len(ranks) + len(job.absent) < job.world_size:
            return None
        # A rank that died with its last steps unreported does not seem to have gone back.
        since = min(entry.t_unix_s for entry in firsts.values()), math.inf
        for rank in found.keys() - firsts.keys():
            if not (steps := log.onward(job.name, rank, 0, since)):
                return None
            firsts[rank] = steps[0]
        launch = launches(self._fleet.nodes.values()).get(job.name)
        resized_unix_s = self._state.sizes.changed_unix_s(job.name)
        known_unix_s = max(launch.launched_unix_s if launch else 0.0, resized_unix_s)
        first_step = min(entry.step for entry in firsts.values())
        earlier = {
            rank: log.onward(
                job.name, rank, first_step, (known_unix_s, min(known_until_unix_s, one.t_unix_s))
            )
            for rank, one in firsts.items()
        }
        return _Open(
            run.id,
            Comparison(earlier, first_step, may_vary=may_vary),
            {rank: entry.t_unix_s for rank, entry in firsts.items()},
            is_renumbered=plan.traits.restarts and not _resumes_from_ours(plan) and not first_step,
        )

    def _advance(self, name: str, job: Job | None, *, is_last: bool) -> None:
        """Give an open comparison the job's new steps, and conclude it unless more will come."""
        one, log = self._open[name], self._fleet.steps
        comparison = one.comparison
        until_unix_s = self._next_move_unix_s(name, one.run)
        after = {
            rank: log.onward(name, rank, step, (one.since_unix_s[rank], until_unix_s))
            for rank, step in comparison.next_steps.items()
        }
        comparison.take(after)
        found = comparison.result()
        if found.verdict == DIFFERS and one.is_renumbered:
            found = NOTHING_COMPARED
        has_ranks = job is not None and any(rank.state in (*ACTIVE_STATES, "unknown") for rank in job.ranks)
        if found.is_open and not is_last and (has_ranks or any(after.values())):
            self._state.repeats.under_way[one.run] = without_proof(found, job.reported_doubts if job else [])
            return
        self._conclude(self._state.run(one.run), job, found)
        self._state.repeats.under_way.pop(one.run, None)
        del self._open[name]

    def _next_move_unix_s(self, job: str, run_id: str) -> float:
        """Return when a later run began that may give the job another history."""
        since_unix_s = self._state.run_outlines[run_id].started_unix_s
        moves = (run for run in self._state.runs_of(job) if run.plan.moves_job and run.state not in _UNDONE)
        return min(
            (run.started_unix_s for run in moves if run.started_unix_s > since_unix_s), default=math.inf
        )

    def _conclude(self, run: Run, job: Job | None, found: Repeats) -> None:
        has_agreed = found.verdict in (IDENTICAL, PARTLY, NOISE) and not found.is_open
        found = without_proof(replace(found, is_open=False), job.reported_doubts if job else [])
        text = f"the repeated steps of run {run.id}: {found.text}"
        note = Note(incident=run.incident, run=run.id, job=run.job, text=text)
        undoes = has_agreed and self._is_next_rung(run)
        self._state.write(
            replace(note, repeats=msgspec.to_builtins(found), undoes=DIFFERS if undoes else None)
        )
        if undoes:
            close_incident(self._state, run.incident, text)

    def _is_next_rung(self, run: Run) -> bool:
        incident = self._state.incidents.get(run.incident)
        return incident is not None and incident.kind == STEPS_DIFFER

    def _report(self, run: Run, plan: Plan) -> None:
        """Nobody is woken if the script's own checkpoint is not exact, since many are not."""
        is_ours = not plan.traits.restarts or _resumes_from_ours(plan)
        finding = steps_differ_finding(
            self._fleet.clock.unix_s(), run, severity="critical" if is_ours else "warning"
        )
        self._monitor.report(finding)
        # Retention then keeps a checkpoint from before the run, however long a person needs to decide.
        note = _note(run, "reported", finding.why[0])
        self._state.write_once(replace(note, suspect_since_unix_s=run.started_unix_s))

    def _incident_of(self, job: Job) -> Incident | None:
        incidents = self._state.incidents.open()
        return next((one for one in incidents if one.job == job.name and one.kind == STEPS_DIFFER), None)

    async def _answer(self, run: Run, plan: Plan, job: Job, incident: Incident) -> None:
        """Restart the job from before the steps that differ, if that is allowed."""
        with skip_if_refused(f"taking {job.name} back after run {run.id}", repeats=True):
            if not (why := self._why_not_further(plan, job)):
                try:
                    await self._restart(run, job, incident)
                except Refused as error:
                    if error.code in PASSING and self._fleet.clock.unix_s() - run.ended_unix_s < _PASSING_S:
                        raise
                    why = error.text
                else:
                    return
            text = f"{job.name} trains on as it is: {why}"
            self._state.write_once(_note(run, "answered", text, incident.id))

    def _why_not_further(self, plan: Plan, job: Job) -> str:
        policy, nodes = self._fleet.policy, {rank.node for rank in job.ranks}
        if plan.traits.restarts:
            return "a restart is the last rung"
        if not policy.unattended:
            return 'only auto = "unattended" takes a job further back'
        for name, earlier in self._moves_since(self._fleet.clock.unix_s() - _HOPELESS_S):
            if (
                earlier.job == job.name
                and earlier.traits.restarts
                and self._state.run(name).repeats == DIFFERS
            ):
                return f"its restart in run {name} was not exact either"
        return self._state.rollout.why_not_armed(policy, job.name, nodes)

    async def _restart(self, run: Run, job: Job, incident: Incident) -> None:
        self._fleet.checks.may_start(job.name)
        request = Request(
            runbook=RESTART, job=job.name, incident=incident.id, who=PROPOSER, before_step=run.repeats_step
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


def _resumes_from_ours(plan: Plan) -> bool:
    return any(call.args.get("resume") for step in plan.steps if step.name == "start" for call in step.calls)
