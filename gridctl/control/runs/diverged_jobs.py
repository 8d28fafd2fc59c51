"""Take a job whose loss has gone wrong back to its last good state, and conclude from the repeated steps."""

import asyncio
from collections.abc import Callable
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.job.evidence import rule
from gridagent.wire.protection import SPIKE_STEPS
from gridagent.wire.rulings import Action, Evidence
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.unasked import apply_by_policy, journal_ruling
from gridctl.detect.job import divergence as detection
from gridctl.errors import Refused
from gridctl.journal.state import close_incident, open_incident
from gridctl.model.fleet import Job, JobIndex
from gridctl.model.plans import PROPOSER, Plan
from gridctl.model.records import Note
from gridctl.model.recovery.divergence import (
    NAN_LOSS,
    SKIPS_STEPS,
    Case,
    Divergence,
    DivergenceEvent,
    steps_text,
)
from gridctl.model.recovery.fixes import Fix
from gridctl.model.recovery.launches import launches
from gridctl.model.refusals import PASSING
from gridctl.model.runs import Incident
from gridctl.runbook import divergence

#: After a passing refusal, the rollback is tried again for this long.
_PASSING_S = 120.0
_RUN_S_MAX = 3600.0


class DivergedJobs:
    """One per controller. It also follows a case that a person handles, so that `gridctl fix` knows it.

    Args:
        test_rank: has a rank of a job computed again by a spare, for a reason.
    """

    def __init__(
        self,
        fleet: KnownFleet,
        monitor: IncidentMonitor,
        runs: RunManager,
        test_rank: Callable[[str, int, str], None],
    ) -> None:
        self._fleet = fleet
        self._state = fleet.state
        self._monitor = monitor
        self._runs = runs
        self._test_rank = test_rank
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._limits: dict[str, float | None] = {}  #: job with a bad loss that has not lasted -> its limit

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()
        if self._fleet.read_only:
            return
        for job in self._monitor.jobs:
            is_watched = job.state == "training" and job.ranks[0].protection.skips is not None
            if not is_watched or job.name in self._tasks or self._state.run_holding(job.name):
                continue
            is_concerned = job.name in self._state.divergences.open or job.name in self._limits
            is_concerned = is_concerned or self._is_finite_again(job)
            has_news = job.skips != self._state.divergences.skips(job.name)
            if is_concerned or has_news or any(rank.protection.bad_loss for rank in job.ranks):
                self._tasks[job.name] = asyncio.create_task(self._look_at(job))

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    async def _look_at(self, known: Job) -> None:
        with skip_if_refused(f"following the loss of {known.name}", repeats=True):
            case = self._state.divergences.open.get(known.name)
            # A verdict must not depend on which ranks have reported already.
            if self._new_divergence(known) or (case and not case.left and _is_past(known, case)):
                await self._fleet.poll.poll_now({rank.node for rank in known.ranks})
            job = JobIndex(self._fleet.nodes.values()).get(known.name)
            if job is None or job.state != "training" or self._state.run_holding(job.name):
                return
            self._journal_skips(job)
            self._follow(job)
            case = self._state.divergences.open.get(job.name)
            if case and not (case.has_gone_back or case.left) and self._is_armed(job):
                await self._go_back(job, case)

    # ----------------------------------------------------------------------------------- what has happened

    def _journal_skips(self, job: Job) -> None:
        if job.skips == self._state.divergences.skips(job.name):
            return
        text = f"{job.name} skips no step"
        if job.skips:
            steps = steps_text(job.skips)
            text = f"{job.name} skips {steps}, so it is not bit-identical to a run that skips none"
        self._note(job, "skips", text, skips=job.skips)

    def _follow(self, job: Job) -> None:
        case = self._state.divergences.open.get(job.name)
        if case and self._state.incident(case.incident).state == "closed":
            self._note(job, "over", f"the loss of {job.name} is no longer followed: its incident was closed")
            return
        if case and not case.has_gone_back and (run := self._run_that_went_back(job, case)):
            self._note(job, "went-back", f"{job.name} repeats step {case.found[-1].step}", run=run)
        if found := self._new_divergence(job):
            self._begin(job, found, case)
        elif case:
            self._conclude(job, case)
        else:
            self._follow_short_spike(job)

    def _new_divergence(self, job: Job) -> Divergence | None:
        found = detection.find(job, self._fleet.nodes)
        is_new = found and found.since_unix_s > self._state.divergences.last_unix_s.get(job.name, 0.0)
        return found if is_new else None

    def _run_that_went_back(self, job: Job, case: Case) -> str:
        """Return the run that took the job to before the case's last bad step, whoever started it."""
        for run in reversed(self._state.runs_of(job.name)):
            if run.state != "done" or run.plan.created_unix_s < case.found_unix_s:
                continue
            plan = self._state.plans[run.plan.id]
            if plan.repeats_steps or plan.traits.rolls_back:
                return run.id
        return ""

    def _begin(self, job: Job, found: Divergence, case: Case | None) -> None:
        self._limits.pop(job.name, None)
        own = (incident.id for incident in self._incidents(job) if incident.job == job.name)
        incident = case.incident if case else next(own, self._state.new_id("i"))
        again = "again " if case else ""
        open_incident(self._state, incident, found.kind, "", job.name, f"{job.name}: {again}{found.text}")
        self._note(job, "found", found.text, incident=incident, found=found)

    def _conclude(self, job: Job, case: Case) -> None:
        first, last = case.found[0], case.found[-1]
        if not _is_past(job, case):
            return
        if not detection.is_usual(job, last.limit):
            if any(rank.protection.bad_loss for rank in job.ranks):
                return
            if case.has_gone_back:  # new processes have taken the high loss for their usual one
                self._begin(
                    job, replace(last, since_unix_s=self._fleet.clock.unix_s(), skips=job.skips), case
                )
            elif case.reported:
                self._end(job, f"the loss of {job.name} has stayed at its higher level")
            return
        if not case.has_gone_back:
            self._end(job, f"the loss of {job.name} is as usual again")
        elif added := sorted(set(job.skips) - set(first.skips)):
            self._end(job, f"{job.name} trains on without {steps_text(added)}")
        else:
            self._end(job, f"the loss did not go wrong again at step {last.step}, {self._suspect(job, last)}")

    def _suspect(self, job: Job, found: Divergence) -> str:
        """Have the node tested on which it began, and return the conclusion."""
        cause = "so its data is not the cause: a device made an error, or the job is not deterministic"
        if not found.node:
            return f"{cause}. No node stands out; `gridctl prove {job.name} --node NODE` tests one"
        if not self._fleet.policy.auto:
            return f"{cause}. `gridctl prove {job.name} --node {found.node}` tests the node where it began"
        self._test_rank(job.name, found.rank, f"step {found.step} went wrong there, and not when repeated")
        return f"{cause}. Rank {found.rank} on {found.node} is tested as soon as a spare is free"

    def _follow_short_spike(self, job: Job) -> None:
        """Most spikes end by themselves, and then nobody is needed."""
        limits = [rank.protection.bad_loss.limit for rank in job.ranks if rank.protection.bad_loss]
        if limits:
            self._limits[job.name] = max(filter(None, limits), default=None)
        elif job.name in self._limits:
            is_usual = detection.is_usual(job, self._limits.pop(job.name))
            if is_usual and self._is_armed(job) and self._incidents(job):
                self._end(job, f"the loss of {job.name} is as usual again")
        elif self._is_finite_again(job) and self._is_armed(job):
            self._end(job, f"the loss of {job.name} is as usual again")

    def _is_finite_again(self, job: Job) -> bool:
        """Return whether detection has seen a few steps of NaN, which were over between two polls."""
        own = [one for one in self._state.incidents.index.open_on("", job.name) if one.kind == NAN_LOSS]
        if not own or any(rank.protection.bad_loss for rank in job.ranks):
            return False
        nodes = self._fleet.nodes
        stepped_unix_s = min(rank.t_step_unix_s - nodes[rank.node].skew_s for rank in job.ranks)
        is_later = all(one.opened_unix_s < stepped_unix_s for one in own)
        return is_later and detection.is_usual(job, None) and bool(self._incidents(job))

    def _incidents(self, job: Job) -> list[Incident]:
        """Return the job's own incident about its loss, and those of the nodes on which that began."""
        nodes = {rank.node for rank in job.ranks}
        return [
            incident
            for incident in self._state.incidents.open()
            if incident.job == job.name or (not incident.job and incident.node in nodes)
            if divergence.is_only_divergence(incident)
        ]

    def _end(self, job: Job, why: str) -> None:
        incidents = [incident.id for incident in self._incidents(job)]
        self._note(job, "over", why, incidents=incidents)
        for incident in incidents:
            close_incident(self._state, incident, why)

    def _note(self, job: Job, event: str, text: str, incident: str = "", **more: Any) -> None:
        case = self._state.divergences.open.get(job.name)
        value = msgspec.to_builtins(DivergenceEvent(event=event, **more))
        incident = incident or (case.incident if case else "")
        self._state.write(Note(incident=incident, job=job.name, text=text, divergence=value))

    # ---------------------------------------------------------------------------------------- what to do

    def _is_armed(self, job: Job) -> bool:
        policy = self._fleet.policy
        nodes = {rank.node for rank in job.ranks}
        is_held_back = self._state.rollout.why_not_armed(policy, job.name, nodes)
        return divergence.may_roll_back(policy, job.name) and not is_held_back

    async def _go_back(self, job: Job, case: Case) -> None:
        """Raises `Refused` if it is to be tried again."""
        fleet = self._fleet
        fleet.checks.may_start(job.name)
        evidence = divergence.evidence_of(case, job, fleet.policy)
        if not (ruling := rule(Action.ROLL_BACK, evidence)).acts:
            if not case.reported:
                journal_ruling(self._state, job.name, ruling, str(case.found_unix_s), case.incident)
                self._note(job, "reported", f"{job.name} trains on, since {ruling.why_not}")
            return
        fix = divergence.fix_of(case, job, can_restart=job.name in launches(fleet.nodes.values()))
        rollbacks = self._state.divergences.rollbacks_in_a_day(job.name, fleet.clock.unix_s())
        if why := divergence.why_not_automatic(case, fix, fleet.policy, job.name, rollbacks):
            self._note(job, "left", why)
            return
        failures = self._failed_runs(case)
        for way in filter(None, (fix, fix.otherwise)):
            if way.action in failures:
                continue
            try:
                await self._apply(way, case, evidence)
            except Refused as error:
                if error.code in PASSING and fleet.clock.unix_s() - case.found_unix_s < _PASSING_S:
                    raise
                failures[way.action] = error.text
            else:
                return
        self._note(job, "left", f"gridctl cannot take it back: {'; '.join(failures.values())}")

    def _failed_runs(self, case: Case) -> dict[str, str]:
        """Return why each runbook has failed since the last divergence. None is begun twice."""
        runs = map(self._state.run, self._state.incident(case.incident).runs)
        return {
            self._state.plan(run.plan).runbook: f"run {run.id} is {run.state}: {run.text}"
            for run in runs
            if run.started_unix_s > case.found_unix_s
        }

    async def _apply(self, fix: Fix, case: Case, evidence: Evidence) -> None:
        plan = await self._runs.plan(replace(fix, incident=case.incident).request(PROPOSER))
        if why := _objection(plan):
            raise Refused("not-armed", why)
        run = await apply_by_policy(self._fleet, self._runs, plan, evidence, just_made=True)
        await self._runs.wait(run.id, _RUN_S_MAX)


def _is_past(job: Job, case: Case) -> bool:
    """Return whether the job is far enough beyond the bad steps for a spike to have lasted."""
    return job.step > max(found.step for found in case.found) + SPIKE_STEPS


def _objection(plan: Plan) -> str:
    """A job that has diverged loses nothing by a rollback that is not exact, but a restart must be safe."""
    if not plan.traits.restarts:
        return ""
    return "; ".join(blocker.text for blocker in plan.blockers if blocker.code != SKIPS_STEPS)
