"""Report slow ranks and jobs. Unattended, try a slow rank on another node, and say whether that helped."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from gridagent.job.evidence import rule
from gridagent.wire.rulings import Action, Evidence, Ground
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.autopilot import Autopilot
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.unasked import journal_ruling
from gridctl.detect.job.findings import (
    STRAGGLER,
    STRAGGLER_CLEARED,
    STRAGGLER_RULE,
    job_warning,
    straggler_finding,
)
from gridctl.detect.job.slow_ranks import JobPace, Slow
from gridctl.errors import Refused
from gridctl.journal.state import POLICY, open_incident
from gridctl.model.fleet import Job
from gridctl.model.health.findings import Finding
from gridctl.model.plans import PROPOSER, Gate, Plan, Request
from gridctl.model.records import Note
from gridctl.model.recovery.launches import launches
from gridctl.model.runs import ENDS, Incident
from gridctl.rules.tables import builtin
from gridctl.runbook.engine.gates import reasons_against_auto

JOB_SLOW, _JOB_SLOW_RULE = "job_slow", "progress.job-slow"
#: Many slow spells end by themselves, and a spare may be missing only for now.
_LASTING_S, _RETRY_S = 15.0, 30.0
#: A swap pays if it costs less than the slow rank would within this time. A restart costs a start-up too.
_HORIZON_S, _START_UP_S = 3600.0, 300.0
#: A new controller would have found a slow rank again by then.
_INHERITED_WINDOWS = 25
_RESULT_WINDOWS, _RESULT_S_MAX, _POLL_S = 10, 3600.0, 0.5


@dataclass
class _Spell:
    """A slowdown that lasts."""

    incident: str
    text: str
    lost_s: float = 0.0


@dataclass
class _Watched:
    pace: JobPace
    counted_s: float
    reported: dict[str, float] = field(default_factory=dict)  #: slow node -> when to try a swap next
    inherited: set[str] = field(default_factory=set)  #: nodes that an earlier controller has reported
    is_slowed: bool = False
    spells: dict[str, _Spell] = field(default_factory=dict)  #: by slow node; "": the job as a whole
    trial: asyncio.Task[None] | None = None


class SlowJobs:
    """One per controller. A new one judges afresh, and knows from the journal which swaps were in vain."""

    def __init__(
        self, fleet: KnownFleet, monitor: IncidentMonitor, runs: RunManager, autopilot: Autopilot
    ) -> None:
        self._fleet, self._state, self._monitor = fleet, fleet.state, monitor
        self._runs, self._autopilot = runs, autopilot
        self._watched: dict[str, _Watched] = {}

    async def tick(self) -> None:
        """Raises `Refused` on a journal error."""
        if self._fleet.read_only:
            return
        # The replicas of a quorum job do not wait for each other.
        jobs = {job.name: job for job in self._monitor.jobs if job.ranks[0].split and not job.quorum}
        for name in [name for name in self._watched if name not in jobs]:
            if not ((trial := self._watched[name].trial) and not trial.done()):
                self._report(name, self._watched.pop(name), self._new_pace())
        for name, job in jobs.items():
            if (watched := self._watched.get(name)) is None:
                found = filter(None, map(self._incident_on, {rank.node for rank in job.ranks}))
                nodes = {incident.node for incident in found if incident.job in (name, "")}
                watched = self._watched[name] = _Watched(
                    self._new_pace(), inherited=nodes, counted_s=self._fleet.clock.monotonic_s()
                )
            if job.state == "training" and not self._state.run_holding(name):
                watched.pace.take(job.ranks)
                _count_loss(watched, self._fleet.clock.monotonic_s())
            else:
                watched.pace.interrupt()
            watched.counted_s = self._fleet.clock.monotonic_s()
            self._report(name, watched, watched.pace if job.state != "finished" else self._new_pace())
            self._try_if_due(job, watched)

    async def close(self) -> None:
        await cancel_all(*(watched.trial for watched in self._watched.values()))
        with suppress(Refused):
            for job, watched in self._watched.items():
                for node in list(watched.spells):
                    self._end_spell(job, watched, node)

    def _end_spell(self, job: str, watched: _Watched, node: str) -> None:
        if spell := watched.spells.pop(node, None):
            lost_s = round(spell.lost_s, 1)
            self._state.write(Note(incident=spell.incident, job=job, text=spell.text, slowed_lost_s=lost_s))

    def _new_pace(self) -> JobPace:
        return JobPace(builtin().thresholds.straggler)

    def _report(self, job: str, watched: _Watched, pace: JobPace) -> None:
        slow_on = {slow.node: slow for slow in sorted(pace.slow.values(), key=lambda slow: slow.share)}
        for node in slow_on.keys() - watched.reported.keys():
            watched.reported[node] = self._fleet.clock.monotonic_s() + _LASTING_S
            text = f"{job}: {slow_on[node].text}"
            self._monitor.report(straggler_finding(self._fleet.clock.unix_s(), node, text))
            if incident := self._incident_on(node):
                open_incident(self._state, incident.id, STRAGGLER, node, incident.job, text)
                watched.spells[node] = _Spell(incident.id, f"it was slowed: {slow_on[node].text}")
        suspects = set(watched.reported)
        if pace is not watched.pace or pace.windows > _INHERITED_WINDOWS:
            suspects, watched.inherited = suspects | watched.inherited, set()
        for node in suspects - slow_on.keys():
            watched.reported.pop(node, None)
            self._end_spell(job, watched, node)
            self._monitor.clear(node, STRAGGLER_CLEARED)
            self._monitor.close_condition(node, STRAGGLER_RULE, f"{job} no longer waits for {node}")
        slowed = pace.slowed
        if slowed and not watched.is_slowed:
            self._monitor.report(_slowed_finding(self._fleet.clock.unix_s(), job, *slowed))
            for incident in self._state.incidents.index.open_on("", job):
                if incident.kind == JOB_SLOW:
                    text = f"its steps took {slowed[1]:.3g} s, up from {slowed[0]:.3g} s"
                    watched.spells[""] = _Spell(incident.id, text)
        elif watched.is_slowed and not slowed:
            self._end_spell(job, watched, "")
            self._monitor.close_condition("", _JOB_SLOW_RULE, f"{job} is no longer slow as a whole", job)
        watched.is_slowed = bool(slowed)

    def _incident_on(self, node: str) -> Incident | None:
        return next((i for i in self._state.incidents.index.open_on(node) if i.kind == STRAGGLER), None)

    # ------------------------------------------------------------------------------------------ the trial

    def _try_if_due(self, job: Job, watched: _Watched) -> None:
        if not self._fleet.policy.unattended or (watched.trial and not watched.trial.done()):
            return
        slow = max(watched.pace.slow.values(), key=lambda slow: slow.share, default=None)
        if (
            slow is None
            or self._fleet.clock.monotonic_s() < watched.reported[slow.node]
            or job.state != "training"
        ):
            return
        watched.reported[slow.node] = self._fleet.clock.monotonic_s() + _RETRY_S
        watched.trial = asyncio.create_task(self._try_elsewhere(job.name, slow, watched.pace))

    def _key(self, what: str, job: str, rank: int) -> tuple[str, str, str, int, int]:
        """A rank is tried elsewhere again only if that has helped each time."""
        cures = 0
        while ("slow", "cured", job, rank, cures) in self._state.journaled_keys:
            cures += 1
        return "slow", what, job, rank, cures

    async def _try_elsewhere(self, job: str, slow: Slow, pace: JobPace) -> None:
        incident = self._incident_on(slow.node)
        if incident is None:  # a person has closed it, or it is part of another fault
            return

        def note(text: str, *key: object) -> None:
            self._state.write_once(
                Note(incident=incident.id, job=job, node=slow.node, text=text, key=list(key))
            )

        async def before_start() -> None:
            note(f"rank {slow.rank} is tried on another node", *self._key("tried", job, slow.rank))

        with skip_if_refused(f"trying rank {slow.rank} of {job} on another node"):
            try:
                if self._key("tried", job, slow.rank) in self._state.journaled_keys:
                    raise Refused("not-possible", f"rank {slow.rank} has been tried on another node before")
                plan = await self._runs.plan(
                    Request(node=slow.node, job=job, incident=incident.id, who=PROPOSER)
                )
                plan = await self._autopilot.or_restart(plan)
                _check_pays(plan, slow)
            except Refused as error:
                note(f"{slow.node} is not swapped: {error.text}", "slow", incident.id, error.code)
                return
            launch = launches(self._fleet.nodes.values()).get(job)
            saves = any(step.name == "save" for step in plan.steps) or bool(
                launch and launch.saves_when_asked
            )
            evidence = Evidence(Ground.SLOWNESS, slow.text, is_allowed=saves or not plan.traits.restarts)
            if not (ruling := rule(Action.RESTART, evidence)).acts:
                journal_ruling(self._state, job, ruling, "slow", incident.id)
                note(f"{slow.node} is not swapped: {ruling.why_not}", "slow", incident.id, "left")
                return
            await self._autopilot.apply_if_armed(plan, evidence, [], before_start)
            if not await self._has_moved(plan, pace):
                return
            if (share := pace.share_of(slow.rank)) < slow.share / 2:
                text = f"the speed of {job} has come back without {slow.node}, which stays cordoned"
                note(text, *self._key("cured", job, slow.rank))
                return
            text = f"rank {slow.rank} still costs {job} {100 * share:.0f} % of its time on another node"
            note(
                f"{text}: {slow.node} is cleared, and no further spare is spent",
                *self._key("vain", job, slow.rank),
            )
            await self._clear(plan, text)

    def _run_of(self, plan: Plan) -> str:
        return self._state.run_of_plan.get(plan.id, "")

    async def _has_moved(self, plan: Plan, pace: JobPace) -> bool:
        """Wait for the plan's run, and then until the job's new pace is known."""
        run = self._run_of(plan)
        until_s, windows = self._fleet.clock.monotonic_s() + _RESULT_S_MAX, pace.windows
        while run and self._fleet.clock.monotonic_s() < until_s:
            await asyncio.sleep(_POLL_S)
            if (state := self._state.run(run).state) in ENDS and state != "done":
                return False
            windows = min(windows, pace.windows)
            is_gone = all(slow.node != plan.node for slow in pace.slow.values())
            if state == "done" and is_gone and pace.windows >= windows + _RESULT_WINDOWS:
                return True
        return False

    async def _clear(self, plan: Plan, why: str) -> None:
        """Lift the plan's own cordon, and no other."""
        status = self._fleet.nodes[plan.node].status
        if status and status.cordoned and status.cordon_reason == self._state.reasons.get(self._run_of(plan)):
            await self._runs.uncordon(plan.node, Gate(who=POLICY, reason=why, yes=True), repaired=False)


def _count_loss(watched: _Watched, now_s: float) -> None:
    """The job waits only for its slowest rank, so the time since the last tick counts for one spell."""
    shares = {
        slow.node: slow.share for slow in sorted(watched.pace.slow.values(), key=lambda slow: slow.share)
    }
    if slowed := watched.pace.slowed:
        shares[""] = 1 - slowed[0] / slowed[1]
    node = max(shares, key=shares.__getitem__, default=None)
    if node is not None and node in watched.spells:
        watched.spells[node].lost_s += shares[node] * (now_s - watched.counted_s)


def _check_pays(plan: Plan, slow: Slow) -> None:
    """Raises `Refused` unless the plan can run by itself, and costs less than it is expected to gain."""
    if reasons := reasons_against_auto(plan, 0, may_restart=True):
        raise Refused("not-possible", "; ".join(reasons))
    cost_s = plan.cost.pause_s if plan.cost else 0.0
    if plan.traits.restarts:
        cost_s += _START_UP_S
    if cost_s > slow.share * _HORIZON_S:
        raise Refused("not-now", f"it would cost {cost_s:.0f} s, which takes more than an hour to gain back")


def _slowed_finding(now_unix_s: float, job: str, usual_s: float, now_s: float) -> Finding:
    why = f"steps of {job} take {now_s:.3g} s, up from {usual_s:.3g} s, and no rank stands out"
    advice = "look at what all ranks share, such as storage, the network or the batch size"
    return job_warning(now_unix_s, job, f"{why}: {advice}", kind=JOB_SLOW, rule=_JOB_SLOW_RULE)
