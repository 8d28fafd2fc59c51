"""Follow the end of a job's allocation or launcher: end its ranks wherever they run, and clean up."""

import asyncio
from collections.abc import Iterator

from msgspec.structs import replace

from gridagent.job.ending import status_for
from gridagent.job.view import Cause
from gridagent.wire.preemption import Preempt
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.ladder.endings import end_job
from gridctl.control.ladder.observer import JobObserver
from gridctl.control.runs.manager import RunManager
from gridctl.control.scheduler.allocations import Allocations
from gridctl.journal.state import POLICY, close_incident
from gridctl.model.cluster.scheduler import JOB_END
from gridctl.model.fleet import ACTIVE_STATES, Job
from gridctl.model.plans import Call, Gate
from gridctl.model.records import Audit
from gridctl.model.runs import ENDS
from gridctl.runbook import lifetimes
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.lifetimes import End

_PAUSE_S = 0.3
_ROLLBACK_S = 15.0
#: A rank that has agreed to stop may be in its script's own handler for so long after the others have gone.
_HANDLER_S = 30.0
#: A rank that was ordered to stop and still trains has a script that ignores SIGTERM.
_STOP_S = 660.0


class Cancel:
    """Ends one start of a job after its allocation or launcher has ended.

    It stops the ranks, aborts the job's unfinished runs, and kills the processes that no scheduler would. It
    lives until no process of that start is left. After a change of controller, the new one begins again.
    """

    def __init__(
        self,
        fleet: KnownFleet,
        ops: Operations,
        monitor: IncidentMonitor,
        runs: RunManager,
        observer: JobObserver,
        allocations: Allocations,
    ) -> None:
        self._fleet = fleet
        self._ops = ops
        self._state = fleet.state
        self._monitor = monitor
        self._runs = runs
        self._observer = observer
        self._allocations = allocations
        self._ordered_s: dict[str, float] = {}  #: session -> when it was told to stop
        self._broken_s = 0.0  #: since when some rank has not been training

    async def run(self, name: str) -> None:
        """End the job `name` and clean up, if its allocation or launcher has ended.

        Raises `GridctlError`; the next tick then starts another `Cancel`.
        """
        job = self._observer.of(name).job
        if job is None or (end := await self._allocations.ask(job)) is None:
            return
        self._fleet.checks.may_start(name)
        self._journal(job, end)
        runs = [run for run in self._state.unfinished_runs() if self._state.run(run).job == name]
        await self._stop(job, end)  # first, because the grace time is running
        await asyncio.gather(*(self._abort(run, end) for run in runs))
        ours = {rank.session for rank in job.ranks} | set(self._targets(runs))
        while True:
            await self._observer.refresh(name)
            now = self._observer.of(name).job
            # Any other rank is of the job's next start.
            if now is None or not (ranks := lifetimes.live(now)) or any(r.session not in ours for r in ranks):
                break
            end = self._allocations.end_of(now) or end
            await self._stop(now, end)
            if not end.has_grace and self._is_overdue(now):
                break
            await asyncio.sleep(_PAUSE_S)
        await self._clear(name, ours, end)
        for run in runs:
            await self._undo(run, end)

    def _journal(self, job: Job, end: End) -> None:
        keys = [(JOB_END, job.name, rank.session) for rank in job.ranks]
        if self._state.journaled_keys.isdisjoint(keys):
            audit = Audit(what=JOB_END, who=POLICY, id=job.name, job=job.name, key=list(keys[0]))
            text = f"{job.name} is over at step {job.step}: {end.why}. Its ranks end wherever they run"
            state = "wanted" if end.on_purpose else "ended"
            self._state.write(replace(audit, state=state, reason=end.why, text=text))

    async def _stop(self, job: Job, end: End) -> None:
        if new := [rank for rank in lifetimes.live(job) if rank.session not in self._ordered_s]:
            self._ordered_s |= dict.fromkeys((rank.session for rank in new), self._fleet.clock.monotonic_s())
            await self._ops.preempt(new, Preempt("stop", end.why))

    def _is_overdue(self, job: Job) -> bool:
        """Return whether no rank that is left will write a checkpoint any more."""
        now_s = self._fleet.clock.monotonic_s()
        ranks = lifetimes.live(job)
        if job.state == "training" and all(rank.protection.stops for rank in ranks):
            return now_s - min(self._ordered_s.values()) > _STOP_S
        self._broken_s = self._broken_s or now_s
        may_save = any(rank.protection.stops or rank.protection.sessionless for rank in ranks)
        return not may_save or now_s - self._broken_s > _HANDLER_S

    def _targets(self, runs: list[str]) -> Iterator[str]:
        for run in runs:
            yield from (move.target.session for move in self._state.plan(self._state.run(run).plan).moves)

    async def _abort(self, run: str, end: End) -> None:
        """Abort a run, and discard it if it does not end in time.

        Its rollback parks the run's spares again. After the commit there is no rollback.
        """
        with skip_if_refused(f"aborting run {run}"):
            await self._runs.abort(run, Gate(who=POLICY, reason=end.why, yes=True))
            await self._runs.wait(run, _ROLLBACK_S)
        if self._state.run(run).state not in ENDS:
            await self._runs.discard(run, end.why)

    async def _clear(self, name: str, ours: set[str], end: End) -> None:
        """Kill what no scheduler will: ranks on borrowed spares, frozen ones, standbys and used spares."""
        observed = self._observer.of(name)
        runners = observed.launch.answering if observed.launch else []
        if runners and all(runner.of.borrowed for runner in runners):
            await end_job(self._ops, name, observed, status_for(Cause.CANCELLED), end.why)
        await self._fleet.poll.poll_now(self._observer.nodes_of(name, with_spares=True))
        calls = []
        for node in self._fleet.nodes.values():
            if not (node.reachable and node.status):
                continue
            ranks = [r for r in node.status.ranks if r.job == name and not r.protection.sessionless]
            ours |= {rank.session for rank in ranks if rank.state == "frozen"}
            left = [r.session for r in ranks if r.session in ours and r.state in (*ACTIVE_STATES, "frozen")]
            for spare in node.status.spares:
                follows = spare.following is not None and spare.following.leader in ours
                if follows or (spare.session in ours and spare.state != "parked"):
                    left.append(spare.session)
            calls += [to_node(node, "rank.kill", name, {"session": session, "step": -1}) for session in left]
        await self._send(calls)

    async def _undo(self, name: str, end: End) -> None:
        """Lift a run's cordon and close its incident, unless the node has a fault of its own."""
        run = self._state.run(name)
        plan = self._state.plan(run.plan)
        incident = self._state.incidents.get(run.incident)
        if run.state == "done" or (plan.node in self._fleet.nodes and self._monitor.grounds(plan.node)):
            return
        if any(step.name == "cordon" and step.state not in ("planned", "undone") for step in run.steps):
            await self._send([call for step in plan.steps if step.name == "cordon" for call in step.inverse])
        if incident and incident.kind == "manual":
            close_incident(self._state, incident.id, f"{run.job} is over: {end.why}")

    async def _send(self, calls: list[Call]) -> None:
        """Send the calls and ignore their errors, since a process may have ended by itself meanwhile."""
        sent = (self._ops.run_leased(call, POLICY) for call in calls)
        await asyncio.gather(*sent, return_exceptions=True)
