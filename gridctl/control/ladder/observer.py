"""Gather what is known about a job, for `detect/job/faults.py` and `runbook/fixes.py`."""

from collections.abc import Callable, Iterator
from dataclasses import replace

from gridagent.common.signals.values import number
from gridctl.control.fleet.freezes import frozen_scopes
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.incidents.repairs import awaiting_repair
from gridctl.detect.job import repeats
from gridctl.detect.job.observation import JobObservation
from gridctl.model.fleet import Job, JobIndex, jobs_on
from gridctl.model.recovery.launches import Launch, Runner, launches
from gridctl.model.recovery.rehearsals import without_rehearsals
from gridctl.model.runs import Incident
from gridctl.runbook.fixes import FixInputs

#: Largest share of time spent on gathering for consoles and notifications, which ask every second.
_SHARE = 0.05
_SAMPLE_AGE_MAX_S = 120.0
_USED_PCT = 5.0
#: A kernel that spins in a collective shows full use, and draws little more than an idle GPU.
_WORKING_POWER_SHARE = 0.4


class JobObserver:
    """Builds a `JobObservation` from the latest polls, findings and GPU samples."""

    def __init__(self, fleet: KnownFleet, monitor: IncidentMonitor) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._began_unix_s = fleet.clock.unix_s()

    def all(self) -> Iterator[tuple[str, JobObservation]]:
        """Yield each job that has a runner or an active rank."""
        jobs = {
            j.name: j for j in self._monitor.jobs if any(r.state in ("training", "standing") for r in j.ranks)
        }
        launched = launches(self._fleet.nodes.values())
        down = self._down() if jobs or launched else set()
        for name in sorted(jobs.keys() | launched.keys()):
            yield name, self._observe(jobs.get(name), launched.get(name), down)

    def of(self, name: str) -> JobObservation:
        nodes = self._fleet.nodes.values()
        return self._observe(JobIndex(nodes).get(name), launches(nodes).get(name), self._down())

    async def refresh(self, name: str) -> None:
        """Poll the job's nodes that answer, and let detection see them."""
        await self._fleet.poll.poll_now(self.nodes_of(name))
        self._monitor.nodes_changed(without_rehearsals(self._fleet.nodes.values()))

    def nodes_of(self, name: str, *, with_spares: bool = False) -> set[str]:
        """Return the job's nodes that answer. A poll of a silent one would take its whole timeout."""
        return {
            node.name
            for node in self._fleet.nodes.values()
            if node.reachable and node.status
            if name in jobs_on(node)
            or any(runner.job == name for runner in node.status.runners)
            or (with_spares and node.status.spares)
        }

    def _observe(self, job: Job | None, launch: Launch | None, down: set[str]) -> JobObservation:
        fleet = self._fleet
        name = launch.job if launch else ""
        recovery = fleet.state.recoveries.open.get(name)
        is_blind = fleet.home.job and not all(node.reachable for node in fleet.nodes.values())
        without_ranks = fleet.role.lost_without_ranks() if down else set()
        return JobObservation(
            job=job,
            launch=launch,
            nodes=fleet.nodes,
            now_unix_s=fleet.clock.unix_s(),
            down=down,
            lost_unseen=self._lost_unseen(launch.job, down, without_ranks) if launch else (),
            lost_without_ranks=without_ranks,
            beating=fleet.nodes.keys() - fleet.role.lost_nodes() if is_blind else (),
            finished_nodes=fleet.role.finished_ranks(launch.attempt) if is_blind and launch else {},
            watched_unix_s=self._began_unix_s,
            halted_s=fleet.poll.lag.halted_s,
            gpu_state=self._gpu_state,
            # Where a person confirms the plans, the ranks wait for that person's choice.
            failed_restores=fleet.state.marks.failed_restores if fleet.policy.unattended else {},
            is_restoring=name in fleet.state.restoring,
            resumed_unix_s=recovery.resumed_unix_s if recovery and recovery.resumed else 0.0,
            hang_repeats=repeats.hang_repeats(recovery.fault, recovery.earlier) if recovery else 0,
        )

    def _down(self) -> set[str]:
        silent = [name for name, node in self._fleet.nodes.items() if not node.reachable]
        lost = self._fleet.role.lost_nodes() if silent else set()
        return {
            name
            for name in silent
            if name in lost
            or any(found.kind == "peer_unreachable" for found in self._monitor.findings(name))
            or any(entry.out and not entry.draining for entry in self._fleet.scheduling.of(name))
        }

    def _lost_unseen(self, job: str, down: set[str], without_ranks: set[str]) -> set[str]:
        """Return the nodes whose runners are unknown, if all are down: any unknown rank was theirs."""
        if not (down and self._fleet.home.job):
            return set()
        nodes = self._fleet.nodes.values()
        unseen = {node.name for node in nodes if not (node.status and node.status.complete)}
        if not unseen <= down:
            return set()
        left_earlier = {run.plan.node for run in self._fleet.state.runs_of(job) if run.plan.moves_job}
        with_ranks = unseen - without_ranks
        return with_ranks - left_earlier or with_ranks

    def _gpu_state(self, runner: Runner) -> str:
        samples = self._fleet.devices.samples_for(runner.node.name)
        states = set()
        gpus = {f"gpu:{gpu}" for gpu in runner.gpus} or {name for name in samples if name.startswith("gpu:")}
        for sample in filter(None, map(samples.get, gpus)):
            used, power, limit = (
                number(sample.values.get(n)) for n in ("util_pct", "power_w", "power_limit_w")
            )
            if (used or 0.0) >= _USED_PCT and self._fleet.clock.unix_s() - runner.local(
                sample.t_unix_s
            ) < _SAMPLE_AGE_MAX_S:
                states.add("working" if power and limit and power >= _WORKING_POWER_SHARE * limit else "used")
        return max(states, default="")


class FixInputsCache:
    """Provides the fleet's current `FixInputs` to consoles and notifications.

    There is one per controller. It caches the inputs, so that gathering takes at most `_SHARE` of the time.
    """

    def __init__(self, fleet: KnownFleet, monitor: IncidentMonitor) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._observer = JobObserver(fleet, monitor)
        self._last: FixInputs | None = None
        self._due_s = 0.0

    def now(self, owns: Callable[[str], bool] | None = None) -> FixInputs:
        """Return those of the fleet, or of a tenant: `owns` then says whether a job is that tenant's."""
        if self._last is None or self._fleet.clock.monotonic_s() >= self._due_s:
            began_s = self._fleet.clock.monotonic_s()
            self._last = self._gather()
            self._due_s = began_s + (self._fleet.clock.monotonic_s() - began_s) / _SHARE
        return replace(self._last, owns=owns) if owns else self._last

    def _gather(self) -> FixInputs:
        fleet = self._fleet
        state = self._fleet.state
        monitor = self._monitor
        return FixInputs(
            nodes=dict(fleet.nodes),
            policy=fleet.policy,
            observations={
                name: observed
                for name, observed in self._observer.all()
                if not (observed.job and observed.is_stalled and monitor.is_in_doubt(observed.job))
            },
            incidents=state.incidents.open(),
            runs=[state.run(run) for run in state.unfinished_runs() if not state.gives_way(run)],
            is_faulty=lambda node: monitor.verdict(node) == "faulty",
            frozen=lambda job: frozen_scopes(state, job, fleet.nodes.values()),
            doubts=monitor.warnings,
            failures=self._failures,
            divergences=dict(state.divergences.open),
            repairs={incident.id for incident in awaiting_repair(fleet).values()},
            deadlines={job: recovery.deadline_unix_s for job, recovery in state.recoveries.open.items()},
            recovering=self._recovering(),
            causes={job: recovery.fault.text for job, recovery in state.recoveries.open.items()},
            reported={job for job, recovery in state.recoveries.open.items() if recovery.is_only_reported},
        )

    def _recovering(self) -> set[str]:
        """Return the jobs that the ladder may recover without a person, and for which it has a rung left."""
        fleet = self._fleet
        if fleet.read_only or not fleet.policy.unattended:
            return set()
        return {
            job
            for job, recovery in fleet.state.recoveries.open.items()
            if not (recovery.gave_up or recovery.deadline_unix_s or recovery.is_only_reported)
            if not fleet.state.rollout.why_not_armed(fleet.policy, job, {recovery.fault.node} - {""})
        }

    def _failures(self, incident: Incident) -> int:
        state = self._fleet.state
        runs = map(state.run, incident.runs)
        return sum(run.state in ("aborted", "failed") and state.plan(run.plan).has_cutover for run in runs)
