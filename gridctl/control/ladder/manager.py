"""Watch all jobs: keep their runners' rosters, end those that are over, and recover any in fault."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from gridagent.job.decide import decide
from gridagent.job.decision import Decision as JobDecision
from gridagent.job.view import JobView, Watched
from gridagent.wire import StreamRecord, plain
from gridagent.wire.runner import Roster
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder import accounts, records, resuming, starts, unrecorded
from gridctl.control.ladder.blame import Blame
from gridctl.control.ladder.cancels import Cancel
from gridctl.control.ladder.endings import end_job
from gridctl.control.ladder.job_recovery import JobRecovery, is_armed
from gridctl.control.ladder.observer import JobObserver
from gridctl.control.maintenance.node_tests import NodeTests
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.allocations import Allocations
from gridctl.detect.job import faults
from gridctl.detect.job.observation import JobObservation
from gridctl.errors import GridctlError
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Node, jobs_on
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Decision
from gridctl.model.recovery.launches import Launch, Runner
from gridctl.model.recovery.remarks import Remarks
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.restart import rosters

_ROSTERS_AT_ONCE = 64
log = logging.getLogger("gridctl.control")


class Ladder:
    """Watches all jobs, and starts a task for whatever one of them needs.

    A `JobRecovery` recovers a job, and a `Cancel` ends a job whose allocation is over. Smaller tasks
    send rosters to runners, test a job's nodes before it starts, and end a finished job. At most one task
    runs for each job and purpose.

    There is one per controller, and it runs on the controller's event loop.
    """

    def __init__(
        self,
        fleet: KnownFleet,
        ops: Operations,
        monitor: IncidentMonitor,
        runs: RunManager,
        allocations: Allocations,
        tests: NodeTests,
    ) -> None:
        self._tests = tests
        self._fleet = fleet
        self._ops = ops
        self._monitor = monitor
        self._runs = runs
        self._observer = JobObserver(fleet, monitor)
        self._allocations = allocations
        self._parts = fleet, ops, monitor, runs, self._observer, allocations
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}  #: by job and purpose
        self._errors: dict[tuple[str, str], str] = {}
        self._recorded: tuple[str, int] | None = None  #: a launch and attempt that the journal explains
        self._sending = asyncio.Semaphore(_ROSTERS_AT_ONCE)
        monitor.report_hang = self._report_hang
        monitor.is_alive = lambda job: faults.is_alive(self._observer.of(job), fleet.policy.hangs)

    async def tick(self) -> None:
        """Start what is due, without waiting for it."""
        if self._fleet.read_only:
            return
        accounts.journal_recoveries(self._fleet)
        observations = dict(self._observer.all())
        state = self._fleet.state
        in_runs = {state.run(run).job for run in state.unfinished_runs()}
        for known in self._monitor.jobs:
            if (known.name in observations or known.name in in_runs) and self._allocations.end_of(known):
                self._spawn(known.name, "cancel", partial(Cancel(*self._parts).run, known.name))
        for job, observed in observations.items():
            self._keep_up(job, observed)
            if observed.is_stalled or faults.find(observed, self._fleet.policy.hangs, early=True):
                self._start_recovery(job)
        for job in self._fleet.state.recoveries.open:
            self._start_recovery(job)

    def feed(self, record: StreamRecord) -> None:
        """Handle a record from an agent's stream.

        If a runner reports that its rank has ended, the job is examined at once, without waiting for a tick.
        A job's way back after a fault is journaled.
        """
        if record.kind == "progress" and not self._fleet.read_only:
            accounts.note_step(self._fleet, record)
        state = record.v.get("state")
        job = record.v.get("job")
        if record.kind != "session" or record.v.get("role") != "runner" or self._fleet.read_only:
            return
        ends_recovery = state in ("cancelled", "ended") and job in self._fleet.state.recoveries.open
        if (state == "failed" or ends_recovery) and isinstance(job, str):
            self._start_recovery(job)
        elif state == "finished" and isinstance(job, str):
            self._spawn(job, "look", lambda: self._look(job))

    def takes(self, decision: Decision) -> bool:
        """Start recovering the stalled jobs that a decision of detection is about.

        Returns whether the ladder has taken on any job.
        """
        node = self._fleet.nodes.get(decision.node)
        if node is None or self._fleet.read_only or not self._fleet.policy.unattended:
            return False
        observations = {
            job: self._observer.of(job) for job in ({decision.job} if decision.job else jobs_on(node))
        }
        is_ours = decision.action == RECOVER or decision.kind == "peer_unreachable"
        taken = [
            job
            for job, observed in observations.items()
            if (is_ours or observed.is_stalled) and not (observed.job and observed.job.quorum)
            if is_armed(self._fleet, job, observed, {node.name})
        ]
        for job in taken:
            self._start_recovery(job)
        return bool(taken)

    def end_silence(self, job: str) -> None:
        """End the reported silence of a job whose ranks were told to end, and have all exited."""
        recovery = self._fleet.state.recoveries.open.get(job)
        if recovery and recovery.is_only_reported and faults.was_told_to_end(self._observer.of(job), job):
            records.end_by_stop(self._fleet.state, job)

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _report_hang(self, job: str) -> None:
        fault = faults.find(self._observer.of(job), self._fleet.policy.hangs)
        if fault and fault.kind in ("stopped", "hang") and job not in self._fleet.state.recoveries.open:
            records.begin(self._fleet.state, job, fault)

    def _start_recovery(self, job: str) -> None:
        blame = Blame(self._fleet, self._monitor, self._tests, job)
        self._spawn(job, "recovery", lambda: JobRecovery(*self._parts, blame, job).run())

    async def _look(self, job: str) -> None:
        await self._observer.refresh(job)
        self._keep_up(job, self._observer.of(job))

    def _keep_up(self, job: str, observed: JobObservation) -> None:
        launch = observed.launch
        if launch is None or not launch.id or not launch.answering:
            return
        accounts.note_own_fault(self._fleet, launch)
        accounts.note_report(self._fleet, launch)
        accounts.note_rulings(self._fleet, launch)
        self._note_unrecorded_restart(launch)
        absent = observed.job.absent if observed.job and observed.ranks else []
        watched = Watched(
            has_finished=observed.finished_ranks + len(absent) == launch.world_size,
            is_cancelled=faults.is_cancelled(observed),
            may_yet_save=(job, "cancel") in self._tasks or _may_yet_save(observed, launch),
        )
        end = decide(JobView(watched=watched), self._fleet.clock.monotonic_s())
        if end.is_end and watched.has_finished:
            resuming.note_finished(self._fleet.state, job, observed)
            self._spawn(job, "end", lambda: self._end_finished(job, observed, end))
        elif end.is_end:
            self._spawn(job, "end", lambda: end_job(self._ops, job, observed, end.status, end.why))
        elif changes := list(rosters.updates(launch, absent, self._electors(launch))):
            self._spawn(job, "rosters", lambda: self._send_rosters(job, changes))
        elif starts.awaits_test(observed):
            self._spawn(job, "test", lambda: self._test_and_begin(job, observed))

    def _note_unrecorded_restart(self, launch: Launch) -> None:
        if self._fleet.home.job and self._recorded != (launch.id, launch.attempt):
            with skip_if_refused(f"journaling a restart of {launch.job}", repeats=True):
                if unrecorded.note_restart(self._fleet.state, launch):
                    self._recorded = launch.id, launch.attempt

    async def _end_finished(self, job: str, observed: JobObservation, end: JobDecision) -> None:
        """The ranks' last reports may not be in the journal yet."""
        known, found = self._fleet.state.remarks.of(job), observed.job
        doubts = list(dict.fromkeys([*known.doubts, *(found.reported_doubts if found else ())]))
        remarks = Remarks(doubts=doubts, diverged=found.reported_divergence if found else "")
        await end_job(self._ops, job, observed, end.status, end.why, remarks=remarks)

    async def _test_and_begin(self, job: str, observed: JobObservation) -> None:
        await starts.test_and_begin(self._ops, self._tests, job, observed)
        await self._observer.refresh(job)  # or the next tick would test the nodes again

    def _electors(self, launch: Launch) -> list[Node]:
        """Return the nodes that elect a job's own controller, if that matters now."""
        if not (self._fleet.home.job and any(runner.of.missing for runner in launch.answering)):
            return []
        lost = self._fleet.role.lost_nodes()
        return [node for name, node in self._fleet.nodes.items() if name not in lost]

    async def _send_rosters(self, job: str, changes: list[tuple[Runner, Roster]]) -> None:
        async def send(runner: Runner, roster: Roster) -> None:
            call = to_node(runner.node, "runner.roster", job, {**plain(roster), "session": runner.of.id}, 5.0)
            async with self._sending:
                # A refusal means that the runner's status has changed; the next tick tries again.
                with skip_if_refused(f"sending the roster of {job} to {runner.node.name}", repeats=True):
                    await self._ops.run(call, POLICY)

        await asyncio.gather(*(send(runner, roster) for runner, roster in changes))
        await self._fleet.poll.poll_now({runner.node.name for runner, _ in changes})

    def _spawn(self, job: str, purpose: str, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        key = job, purpose

        async def run() -> None:
            try:
                await work()
                self._errors.pop(key, None)
            except Exception as error:
                if self._errors.get(key) != repr(error):
                    log.warning(
                        "%s of %s: %s", purpose, job, error, exc_info=not isinstance(error, GridctlError)
                    )
                self._errors[key] = repr(error)
            finally:
                del self._tasks[key]

        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(run())


def _may_yet_save(observed: JobObservation, launch: Launch) -> bool:
    """Return whether a rank delays its termination signal in order to write a checkpoint.

    That checkpoint also needs the ranks on borrowed spares, so they must not be ended yet.
    """
    signalled = {r.of.process for r in launch.runners if r.is_ending}
    return any(
        r.session in signalled and r.state == "training" and r.protection.stops for r in observed.ranks
    )
