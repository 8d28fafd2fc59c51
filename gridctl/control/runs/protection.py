"""Give each run of a job the snapshots and checkpoints that its name should have, and report what it lacks.

An operator's confirmation or the policy is what arms this. Its runs have no incident, so nobody is notified
of them, and they give way to any other run (`RunManager.apply`).
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridagent.wire import LaunchSpec, SessionReport
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.freezes import frozen_scopes
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.risk import Assessor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.plan_inputs import describe
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.control.runs.wanted import budget_for, tenant_of, wanted_for
from gridctl.errors import GridctlError, Refused
from gridctl.journal.state import POLICY, close_incident
from gridctl.model.fleet import ACTIVE_STATES, Job, JobIndex, Node, Spare, jobs
from gridctl.model.maintenance import TICKETS
from gridctl.model.plans import Request
from gridctl.model.records import IncidentRecord, Note
from gridctl.model.recovery.proofs import Proved
from gridctl.model.recovery.protection import (
    ADVISED,
    CHECKPOINTS,
    PROTECTION_LOST,
    RUNBOOK_OF,
    SNAPSHOTS,
    SPARE,
    Interval,
    JobProtection,
    Wanted,
    table_for,
)
from gridctl.model.runs import Incident
from gridctl.ports.agents import AgentError
from gridctl.runbook import attestation, budget, protection, replication
from gridctl.runbook.checkpointing import all_share
from gridctl.runbook.lifetimes import allocation_of, grace_warning, hold_warning
from gridctl.runbook.retuning import Retuning
from gridctl.runbook.swap.selection import members_of

RETRY_S, RETRY_MAX_S = 4.0, 600.0
#: Runs that may fail in a row, until the job's processes or what is wanted change.
FAILED_RUNS_MAX = 8
#: How often advice is computed again.
REVIEW_S = 60.0
#: A job is asked what its spares must match only after this long: describing itself costs it a moment.
COMPARE_AFTER_S = 30.0
COMPARE_S = 5.0
JOBS_AT_ONCE = 8
_SIZES_SHOWN_S = 7 * 86_400.0
#: Until its ranks have measured their costs, a job is reviewed this often, for at most this long.
_MEASURING_S, _MEASURING_S_MAX = 2.0, 900.0
#: For the rest of that time, since the first figures are those of a machine that is still busy.
_SETTLING_S = 10.0
_HOUR_S, _RUN_POLL_S = 3600.0, 0.05
_COMMANDS = {
    SNAPSHOTS: "`gridctl snapshot {job} --every N`, or `--every 0` to do without",
    CHECKPOINTS: "`gridctl checkpoint start {job} --every N`, or `checkpoint stop` to do without",
}


@dataclass
class _Effort:
    """The tries to give one set of processes what is wanted."""

    sessions: frozenset[str]
    wanted: Wanted
    tries: int = 0
    failed_runs: int = 0
    next_s: float = 0.0
    obstacle: str = ""
    reached: bool = False


@dataclass
class _Watch:
    """What is remembered of a job's name while it runs."""

    seen_s: float
    step: int = -1
    trained_s: float = 0.0
    efforts: dict[str, _Effort] = field(default_factory=dict)
    retunings: dict[tuple[str, float], Retuning] = field(default_factory=dict)  #: by kind and budget
    missing_s: dict[str, float] = field(default_factory=dict)  #: how long it has trained without each
    whole_unix_s: float = 0.0  #: when it last lacked nothing
    had_spare: bool = False
    described: tuple[SessionReport, LaunchSpec] | None = None
    sessions: frozenset[str] = frozenset()  #: the job's, when it was last asked to describe itself
    describe_s: float = 0.0  #: when it may be asked again
    buddies_s: float = 0.0  #: when its slots may be given buddies again


class Protector:
    """One per controller. What operators have set, and the incidents, are in the journal."""

    def __init__(
        self,
        fleet: FleetState,
        monitor: IncidentMonitor,
        assessor: Assessor,
        planner: Planner,
        runs: RunManager,
        proved: Callable[[Job], Proved | None],
    ) -> None:
        self._fleet, self._monitor, self._runs = fleet, monitor, runs
        self._assessor, self._planner, self._proved = assessor, planner, proved
        self._watches: dict[str, _Watch] = {}
        self._tasks: dict[str, tuple[asyncio.Task[None], set[str]]] = {}  #: job -> its task and nodes
        self._ticked_s = fleet.clock.monotonic_s()
        assessor.described_bytes = self._described_bytes

    async def tick(self) -> None:
        """Raises `Refused` if the journal cannot be written."""
        fleet, now_s = self._fleet, self._fleet.clock.monotonic_s()
        passed_s, self._ticked_s = now_s - self._ticked_s, now_s
        for name in [name for name, (task, _) in self._tasks.items() if task.done()]:
            self._tasks.pop(name)[0].result()
        if fleet.read_only:
            return
        running = {job.name: job for job in self._monitor.jobs if _is_running(job)}
        await self._end_stuck_runs(running)
        incidents = {
            i.job: i for i in fleet.state.incidents.recent(fleet.clock.unix_s()) if i.kind == PROTECTION_LOST
        }
        with_spares, busy = self._with_spares(), self._busy_nodes()
        for job in running.values():
            watch, nodes = self._watch(job), {rank.node for rank in job.ranks}
            advanced, watch.step, watch.seen_s = job.step != watch.step, job.step, now_s
            if not budget.step_s(job):  # it comes with a later poll, and a short job may make no further step
                watch.step = -1
            if job.state != "training" or not busy.isdisjoint(nodes) or self._is_frozen(job):
                continue
            watch.trained_s += passed_s
            self._report(job, watch, with_spares, passed_s, incidents.get(job.name))
            # A rank answers only between two steps.
            if advanced and budget.step_s(job):
                self._start(job, nodes, compare=bool(with_spares) and watch.trained_s >= COMPARE_AFTER_S)
        self._forget_ended(incidents)

    async def close(self) -> None:
        await cancel_all(*(task for task, _ in self._tasks.values()))

    async def statuses(self, name: str = "", *, compare: bool = False) -> list[JobProtection]:
        """Return the protection of one running job, or of all. `compare`: first ask ranks, if need be."""
        found = [j for j in jobs(self._fleet.nodes.values()) if name in ("", j.name) and _is_running(j)]
        with_spares = self._with_spares()
        if compare and with_spares:
            asked = (self._describe(job) for job in found if job.state == "training")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*asked, return_exceptions=True), COMPARE_S)
        return [self._status(job, with_spares) for job in found]

    def _status(self, job: Job, with_spares: dict[str, Node]) -> JobProtection:
        judged = list(self._spares(job, with_spares))
        is_known = self._watch(job).described or not with_spares
        home = allocation_of(job, self._fleet.allocations)
        wanted = wanted_for(self._fleet, job)
        return JobProtection(
            job=job.name,
            wanted={what: protection.describe(one) for what, one in wanted.items()},
            overhead=budget.overhead(job, budget_for(self._fleet, job)),
            kill_loss=budget.kill_loss(job),
            smaller=self._fleet.state.sizes.spans(
                job.name, self._fleet.clock.unix_s() - _SIZES_SHOWN_S, self._fleet.clock.unix_s()
            ),
            proved=self._proved(job),
            preemption=". ".join(filter(None, (grace_warning(job, home), hold_warning(job, home)))),
            missing=self._missing(job, with_spares) if job.state == "training" else {},
            usable_spares=sum(not why for _, why in judged) if is_known else None,
            unusable_spares={spare.node: why for spare, why in judged if why},
        )

    def _watch(self, job: Job) -> _Watch:
        watch = self._watches.setdefault(job.name, _Watch(self._fleet.clock.monotonic_s()))
        if watch.sessions.isdisjoint(rank.session for rank in job.ranks):  # a new run may have other code
            watch.described, watch.describe_s, watch.sessions = None, 0.0, _sessions(job)
        return watch

    def _described_bytes(self, job: Job) -> int:
        watch = self._watches.get(job.name)
        if watch is None or watch.described is None or watch.sessions.isdisjoint(_sessions(job)):
            return 0
        report, _ = watch.described
        return sum(report.state_bytes.values())

    def _with_spares(self) -> dict[str, Node]:
        return {name: node for name, node in self._fleet.nodes.items() if node.status and node.status.spares}

    def _busy_nodes(self) -> set[str]:
        state = self._fleet.state
        plans = (state.plan(state.runs[run][0]) for run in state.driven if run in state.runs)
        return {node for plan in plans for node in plan.nodes}

    def _is_frozen(self, job: Job) -> bool:
        nodes = (self._fleet.nodes.get(rank.node) for rank in job.ranks)
        return bool(frozen_scopes(self._fleet.state, job.name, nodes))

    # ----------------------------------------------------------------------------------------------
    # Turning it on

    def _start(self, job: Job, nodes: set[str], *, compare: bool) -> None:
        """Start what is due for a job. A node serves one run at a time."""
        if len(self._tasks) >= JOBS_AT_ONCE or any(
            name == job.name or nodes & taken for name, (_, taken) in self._tasks.items()
        ):
            return
        watch, sessions, now_s = self._watch(job), _sessions(job), self._fleet.clock.monotonic_s()
        due = {}
        for what, wanted in wanted_for(self._fleet, job).items():
            effort = watch.efforts.get(what)
            if effort is None or (effort.sessions, effort.wanted) != (sessions, wanted):
                effort = watch.efforts[what] = _Effort(sessions, wanted)
            if now_s >= effort.next_s and effort.failed_runs < FAILED_RUNS_MAX:
                due[what] = effort
        compare = compare and not watch.described and now_s >= watch.describe_s
        if due or compare:
            self._tasks[job.name] = asyncio.create_task(self._protect(job, due, compare=compare)), nodes
        elif replication.lacks_buddies(job) and now_s >= watch.buddies_s:
            watch.buddies_s = now_s + RETRY_S
            self._tasks[job.name] = asyncio.create_task(self._name_buddies(job)), nodes

    async def _name_buddies(self, job: Job) -> None:
        """Let the slots of a job without snapshots outlive a node. They stay among the job's own nodes."""
        fleet = self._fleet
        what = f"naming buddies for the slots of {job.name}"
        with contextlib.suppress(AgentError), skip_if_refused(what, repeats=True):  # it is tried again
            fleet.checks.may_start(job.name)
            job = await self._polled(job)
            names = {rank.node for rank in job.ranks}
            if not (
                job.slot_order and replication.lacks_buddies(job) and self._busy_nodes().isdisjoint(names)
            ):
                return
            unattested = {name for name in names if attestation.is_barred(fleet.nodes[name], fleet.policy)}
            members = members_of(job, fleet.nodes)
            user = fleet.state.new_id("o", 8)
            async with fleet.ops.leased(user, names):
                for step in replication.steps(job, members, fleet.nodes, job.slot_order, unattested):
                    await fleet.ops.run_all(step.calls, POLICY, user)
            self._watch(job).buddies_s = fleet.clock.monotonic_s() + REVIEW_S  # no node may be allowed to

    async def _protect(self, job: Job, due: dict[str, _Effort], *, compare: bool) -> None:
        for what, effort in due.items():
            try:
                # The second look is at a fresh poll: a run may have set it a moment ago.
                if self._is_due(job, what, effort.wanted, await self._change(job, what, effort)) and (
                    request := await self._change(await self._polled(job), what, effort)
                ):
                    await self._run(job, what, request, effort)
            except (GridctlError, AgentError) as error:
                effort.obstacle, effort.tries = str(error), effort.tries + 1
                effort.next_s = self._fleet.clock.monotonic_s() + backoff_s(
                    effort.tries, RETRY_S, RETRY_MAX_S
                )
                if effort.tries > 1:  # the first may well have met a recovery
                    self._note(job, f"{what} of {job.name} are not set yet: {error}", what)
            else:
                effort.obstacle, effort.tries, effort.failed_runs, effort.reached = "", 0, 0, True
                effort.next_s = self._fleet.clock.monotonic_s() + self._review_s(job, effort)
        if compare:
            self._watch(job).describe_s = self._fleet.clock.monotonic_s() + REVIEW_S
            with contextlib.suppress(GridctlError, AgentError):
                await self._describe(job)

    def _is_due(self, job: Job, what: str, wanted: Wanted, request: Request | None) -> bool:
        """Return whether to make a request now. Advice that only moves an interval has to last first."""
        if wanted.value != ADVISED:
            return request is not None
        settings = protection.in_force(job, what)
        now = settings.pop() if len(settings) == 1 else None
        retuning = self._watch(job).retunings.setdefault((what, wanted.budget), Retuning())
        if request is None:
            return retuning.admits(now, None)
        return retuning.admits(now, request.cadence if what == SNAPSHOTS else request.schedule)

    def _review_s(self, job: Job, effort: _Effort) -> float:
        """Return when to look again: soon, while the costs on which the setting depends are settling."""
        if not effort.wanted.budget or self._watch(job).trained_s >= _MEASURING_S_MAX:
            return REVIEW_S
        return _SETTLING_S if budget.is_measured(job) else _MEASURING_S

    async def _polled(self, job: Job) -> Job:
        """Return the job as it is now. Raises `Refused` unless the same processes train."""
        nodes = await self._fleet.poll.poll_now({rank.node for rank in job.ranks})
        found = JobIndex(nodes.values()).get(job.name)
        if found is None or found.state != "training" or _sessions(found) != _sessions(job):
            raise Refused("not-now", f"the ranks of {job.name} have changed")
        return found

    async def _change(self, job: Job, what: str, effort: _Effort) -> Request | None:
        """Return the request to make, if any. What another home has set is left alone."""
        state, value = self._fleet.state, effort.wanted.value
        settings = protection.in_force(job, what)
        is_default = value == ADVISED or isinstance(value, Interval)
        if effort.reached and (None in settings or not is_default):
            return None
        is_ours = state.protection.set_by_policy(tenant_of(self._fleet.tenancy, job), job.name, what)
        if is_default and not is_ours and None not in settings:
            return None
        measures = self._measures(job, (await self._describe(job))[0]) if value == ADVISED else None
        return protection.change(job, what, effort.wanted, measures)

    async def _run(self, job: Job, what: str, request: Request, effort: _Effort) -> None:
        """Plan, apply, and wait for the run's end. Raises `GridctlError` unless it is done."""
        fleet, state = self._fleet, self._fleet.state
        fleet.checks.may_start(job.name)
        nodes = {rank.node for rank in job.ranks}
        for run, other in state.claims(
            fleet.clock.unix_s()
        ).runs.items():  # before a plan is journaled in vain
            if nodes & {other.node, *other.nodes}:
                raise Refused("busy", f"run {run} has not ended: see `gridctl run show {run}`")
        plan = await self._planner.plan_without_incident(request)
        if wanted_for(self._fleet, job).get(what) != effort.wanted:
            raise Refused("stale-plan", "what is wanted has changed meanwhile")
        effort.failed_runs += 1
        reason = f"{what} {protection.describe(effort.wanted)}"
        try:
            run = (
                await apply_by_policy(self._fleet, self._runs, plan, reason, just_made=True, next_spare=False)
            ).id
        except Refused:
            effort.failed_runs -= 1
            raise
        while run in state.driven:
            await asyncio.sleep(_RUN_POLL_S)
        if (ended := state.run(run)).state != "done":
            raise Refused("step-failed", f"run {run} is {ended.state}: {ended.text}")

    async def _end_stuck_runs(self, running: dict[str, Job]) -> None:
        """End our runs that are held or interrupted, or whose job has stopped. A new one makes up for it."""
        state = self._fleet.state
        for run in list(filter(state.gives_way, state.unfinished_runs())):
            job = running.get(state.run(run).job)
            if run not in state.driven or job is None or job.state != "training":
                await self._runs.discard(run, "it cannot go on, and is tried again while the job trains")

    async def _describe(self, job: Job) -> tuple[SessionReport, LaunchSpec]:
        """Return a rank's report and launch spec. Raises `Refused` or `AgentError`."""
        watch = self._watch(job)
        if watch.described is None:
            member = members_of(job, self._fleet.nodes)[0]
            report = await describe(self._fleet, member)
            watch.described = report, await self._fleet.agents.launch(member.url, job.name, member.rank)
        return watch.described

    def _measures(self, job: Job, report: SessionReport) -> protection.Measures:
        fleet, now_unix_s = self._fleet, self._fleet.clock.unix_s()
        ranks_on = Counter(rank.node for rank in job.ranks)
        per_day = sum(found.hazard.cumulative(24) for found in self._assessor.forecasts(ranks_on).values())
        last_hour = sum(
            i.job == job.name
            and i.kind not in ("manual", *TICKETS)
            and now_unix_s - i.opened_unix_s < _HOUR_S
            for i in fleet.state.incidents.recent(now_unix_s)
        )
        free_bytes = [
            free_mib * 2**20 / count
            for node, count in ranks_on.items()
            if (sample := fleet.devices.samples_for(node).get("node"))
            and isinstance(free_mib := sample.values.get("mem_avail_mib"), int | float)
        ]
        limit_bytes = [
            status.memory_bytes / count
            for node, count in ranks_on.items()
            if (status := fleet.nodes[node].status) and status.memory_bytes
        ]
        if report.memory_limit_bytes:  # one rank's cgroup stands for all: a scheduler limits the nodes alike
            limit_bytes.append(report.memory_limit_bytes / max(ranks_on.values()))
            free_bytes.append(report.memory_free_bytes / max(ranks_on.values()))
        return protection.Measures(
            state_bytes=sum(report.state_bytes.values()),
            checkpoint_bytes=report.checkpoint_bytes,
            mtti_s=_HOUR_S / max(per_day / 24 + last_hour, 1e-9),
            limit_bytes=min(limit_bytes, default=math.inf),
            free_bytes=min(free_bytes, default=math.inf),
            space_bytes=self._space_bytes(job),
            wants_checkpoints=protection.is_on(wanted_for(fleet, job).get(CHECKPOINTS)),
            has_store=all((status := fleet.nodes[node].status) and status.object_store for node in ranks_on),
            has_only_store=fleet.home.job is not None,
            has_shared=all_share(ranks_on, fleet.nodes),
        )

    def _space_bytes(self, job: Job) -> float:
        asked_gb = table_for(self._fleet.policy.protect, job.name).checkpoint_space_gb
        with contextlib.suppress(OSError):
            if folder := self._fleet.home.job:
                return folder.space_bytes(asked_gb)
        return math.inf

    def _note(self, job: Job, text: str, about: str) -> None:
        """Journal once for each run of a job."""
        if not self._is_noted(job, about):
            key = ["protection", about, job.ranks[0].session]
            self._fleet.state.write(Note(job=job.name, text=text, key=key))

    def _is_noted(self, job: Job, about: str) -> bool:
        return any(("protection", about, r.session) in self._fleet.state.journaled_keys for r in job.ranks)

    # ----------------------------------------------------------------------------------------------
    # Losing it

    def _spares(self, job: Job, with_spares: dict[str, Node]) -> Iterator[tuple[Spare, str]]:
        fleet, described = self._fleet, self._watch(job).described
        if described and not job.why_not_live and all(rank.node in fleet.nodes for rank in job.ranks):
            nodes = with_spares | {rank.node: fleet.nodes[rank.node] for rank in job.ranks}
            yield from protection.judge_spares(job, *described, nodes, fleet.policy)

    def _missing(self, job: Job, with_spares: dict[str, Node]) -> dict[str, str]:
        """Return what a training job lacks, each with why and what to do."""
        watch, wanted, missing = self._watch(job), wanted_for(self._fleet, job), {}
        for what in RUNBOOK_OF:
            if None not in protection.in_force(job, what):
                if why := protection.trouble(job, what):
                    missing[what] = f"they fail ({why}): remove the cause"
            elif protection.is_on(wanted.get(what)):
                missing[what] = self._why_not_on(job, what, watch.efforts.get(what))
        if job.why_not_live:
            return missing
        reasons = []
        for _, why in self._spares(job, with_spares):
            if not why:
                return missing
            reasons.append(why)
        if watch.had_spare and (watch.described or not with_spares):
            missing[SPARE] = reasons[0] if reasons else "none is parked any more: run `gridagent park`"
        return missing

    def _why_not_on(self, job: Job, what: str, effort: _Effort | None) -> str:
        why = "a freeze holds them back" if self._is_frozen(job) else effort.obstacle if effort else ""
        if not (why or self._fleet.read_only or (effort and effort.reached)):
            return "they are not on yet: wait, gridctl is about to turn them on"
        advice = _COMMANDS[what].format(job=job.name)
        return f"they are not on{f' ({why})' if why else ''}: run {advice}; either overrides the policy"

    def _report(
        self, job: Job, watch: _Watch, with_spares: dict[str, Node], passed_s: float, last: Incident | None
    ) -> None:
        """Open, update or close the job's incident. `last` is its newest."""
        state = self._fleet.state
        if not self._is_noted(job, SPARE) and any(not why for _, why in self._spares(job, with_spares)):
            self._note(job, f"{job.name} has a spare that it can use", SPARE)  # for the next controller
        watch.had_spare |= self._is_noted(job, SPARE)
        missing = self._missing(job, with_spares)
        watch.missing_s = {what: watch.missing_s.get(what, -passed_s) + passed_s for what in missing}
        is_open = last is not None and last.state == "open"
        if not missing and (watch.described or not (watch.had_spare and with_spares)):
            watch.whole_unix_s = self._fleet.clock.unix_s()
            if last and is_open and not last.reopened_by:
                close_incident(state, last.id, f"{job.name} lacks no protection any more")
        grace_s = table_for(self._fleet.policy.protect, job.name).grace_s
        # One failure is reported until the next try, so only a second one counts.
        lost = [
            what
            for what, for_s in watch.missing_s.items()
            if for_s >= grace_s + (0.0 if what == SPARE else protection.period_s(job, what))
        ]
        if not lost or (last and last.lacks == lost and (is_open or last.closed_unix_s > watch.whole_unix_s)):
            return  # also if a person has closed it during this loss
        head = f"{job.name} has no {' and no '.join(lost)}. "
        title = head + ". ".join(f"{what.capitalize()}: {missing[what]}" for what in lost)
        name = last.id if last and is_open else self._fleet.state.new_id("i")
        record = IncidentRecord(incident=name, state="open", kind=PROTECTION_LOST, title=title, lacks=lost)
        state.write(replace(record, node="", job=job.name))

    def _forget_ended(self, incidents: dict[str, Incident]) -> None:
        """Forget the jobs that have been gone for their grace time, which outlasts a restart."""
        now_s, still_open = (
            self._fleet.clock.monotonic_s(),
            {job: i for job, i in incidents.items() if i.state == "open"},
        )
        for name in self._watches.keys() | still_open.keys():
            watch = self._watches.setdefault(name, _Watch(now_s))
            if now_s - watch.seen_s > table_for(self._fleet.policy.protect, name).grace_s:
                del self._watches[name]
                if (incident := still_open.get(name)) and not incident.reopened_by:
                    close_incident(self._fleet.state, incident.id, f"{name} does not run any more")


def _is_running(job: Job) -> bool:
    is_alive = any(rank.state in ACTIVE_STATES for rank in job.ranks)
    return is_alive and protection.is_protectable(job) and not is_rehearsal(job.name)


def _sessions(job: Job) -> frozenset[str]:
    return frozenset(rank.session for rank in job.ranks)
