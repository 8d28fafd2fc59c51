"""Prove each job once, test the GPUs of suspect ranks or of all in turn, and conclude who computes wrongly.

Its runs have no incident, and give way to any other run.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridagent.wire.proof import IDENTICAL
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.control.incidents.monitor import IncidentMonitor
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.planner import Planner
from gridctl.control.runs.unasked import apply_by_policy
from gridctl.errors import GridctlError, Refused
from gridctl.journal.proofs import Suspicion
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Job, Rank, spares
from gridctl.model.health.findings import Finding
from gridctl.model.plans import PROPOSER, Call, Plan, Request
from gridctl.model.records import Note
from gridctl.model.recovery.proofs import SILENT_CORRUPTION, Proved, RankProof
from gridctl.model.runbooks import PROVE
from gridctl.ports.agents import AgentError
from gridctl.runbook.swap.proving import check_delay

RETRY_S, RETRY_MAX_S = 10.0, 3600.0
#: A job's losses cause at most one test in this time.
SPIKES_APART_S = 600.0
#: A suspicion whose control cannot run for this long ends without an accusation.
CONTROL_WITHIN_S = 900.0
_RUN_S_MAX, _BUSY_S, _PARK_S = 3 * 3600.0, 0.5, 45.0


class _Work(NamedTuple):
    """One proof that is due."""

    rank: Rank
    reason: str
    tests_node: bool = False
    control_of: str = ""  #: the run whose suspicion it decides
    is_routine: bool = False


@dataclass
class _Watch:
    """What is remembered of a job while it runs. Times are monotonic."""

    seen_s: float
    tries: int = 0  #: in a row without a verdict
    next_s: float = 0.0
    patrol_s: float = 0.0
    spike_s: float = float("-inf")
    spike: tuple[int, str] | None = None  #: the rank that waits for its test, and why
    obstacle: str = ""


class Prover:
    """One per controller. It runs one proof at a time, so that the pool lacks at most two spares."""

    def __init__(
        self, fleet: KnownFleet, ops: Operations, monitor: IncidentMonitor, planner: Planner, runs: RunManager
    ) -> None:
        self._fleet, self._ops, self._monitor, self._planner, self._runs = fleet, ops, monitor, planner, runs
        self._watches: dict[str, _Watch] = {}
        self._task: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()  #: held from a proof's plan, which may borrow spares, until its run
        self._waiting = 0  #: how many plans wait for that
        self._returning = asyncio.Lock()
        self._returned: set[str] = set()  #: sessions that have ended, and that their agents still list
        runs.free_spares = self.free_spares

    async def tick(self) -> None:
        """Raises `Refused` if the journal cannot be written."""
        jobs = {job.name: job for job in self._monitor.jobs if not is_rehearsal(job.name)}
        now_s = self._fleet.clock.monotonic_s()
        self._watches = {name: self._watches.get(name) or _Watch(now_s) for name in jobs}
        for name, rank, why in self._monitor.rank_spikes.take(now_s):
            if (watch := self._watches.get(name)) and self._fleet.policy.auto and now_s >= watch.spike_s:
                watch.spike, watch.spike_s = (rank, why), now_s + SPIKES_APART_S
        if self._fleet.read_only or (self._task and not self._task.done()):
            return
        if self._task:
            ended, self._task = self._task, None
            ended.result()
        self._conclude_without_control(jobs)
        if self._borrowed():
            self._task = asyncio.create_task(self._return_spares())
        else:
            self._start_due(jobs, now_s)

    def _start_due(self, jobs: dict[str, Job], now_s: float) -> None:
        state = self._fleet.state
        busy = {node for run in state.unfinished_runs() for node in state.plan(state.runs[run][0]).nodes}
        for job in jobs.values():
            is_free = job.state == "training" and busy.isdisjoint(rank.node for rank in job.ranks)
            is_due = is_free and now_s >= self._watches[job.name].next_s
            if is_due and (work := self._due(job, now_s)) and not (work.is_routine and self._is_planned(job)):
                self._task = asyncio.create_task(self._prove(job, self._watches[job.name], work))
                return

    async def close(self) -> None:
        await cancel_all(self._task)

    def test_rank(self, job: str, rank: int, why: str) -> None:
        """Test a rank's GPU as soon as the job trains and a spare is free."""
        watch = self._watches.setdefault(job, _Watch(self._fleet.clock.monotonic_s()))
        watch.spike, watch.next_s = (rank, why), 0.0

    def proved(self, job: Job) -> Proved | None:
        """Return what is proved for a job, or why the controller could not try."""
        found, watch = self._fleet.state.proofs.proved(job), self._watches.get(job.name)
        is_held_up = found and watch and watch.obstacle and not self._fleet.state.proofs.is_tried(job)
        if found and watch and is_held_up:
            return Proved(found.rungs, f"it will be tried again; at the last try, {watch.obstacle}")
        return found

    def _due(self, job: Job, now_s: float) -> _Work | None:
        policy, records, watch = self._fleet.policy, self._fleet.state.proofs, self._watches[job.name]
        ranks = [rank for rank in job.ranks if rank.protection.structure]
        if not ranks:
            return None
        for run, (name, proof, *_) in records.suspicions.items():
            if name == job.name and (others := [rank for rank in ranks if rank.rank != proof.rank]):
                control = min(others, key=lambda rank: rank.node == proof.node)
                return _Work(control, f"a control for run {run}", control_of=run)
        if watch.spike and (suspect := next((r for r in ranks if r.rank == watch.spike[0]), None)):
            return _Work(suspect, watch.spike[1], tests_node=True)
        if now_s - watch.seen_s < policy.proofs.after_s:
            return None
        if policy.unattended and not records.is_tried(job):
            return _Work(ranks[0], "the job is not proved yet", is_routine=True)
        if policy.auto and policy.proofs.patrol_share and now_s >= watch.patrol_s:
            tested = records.tested_unix_s
            oldest = min(ranks, key=lambda rank: tested.get((job.name, rank.rank, rank.node), 0.0))
            return _Work(oldest, "patrol", tests_node=True, is_routine=True)
        return None

    def _is_planned(self, job: Job) -> bool:
        """Return whether a person may yet apply a plan of the job, whose spare a proof could take."""
        plans = self._fleet.state.claims(self._fleet.clock.unix_s()).plans
        return any(plan.job == job.name and plan.moves and plan.who != PROPOSER for plan in plans)

    async def _prove(self, job: Job, watch: _Watch, work: _Work) -> None:
        rank, reason, tests_node, control_of, _ = work
        began_s, spike = self._fleet.clock.monotonic_s(), watch.spike
        request = Request(runbook=PROVE, job=job.name, rank=rank.rank, who=PROPOSER, tests_node=tests_node)
        try:
            proof = await self._run(request, reason, is_routine=work.is_routine)
        except (GridctlError, AgentError) as error:
            watch.obstacle = str(error)
            watch.tries += 1
            watch.next_s = self._fleet.clock.monotonic_s() + backoff_s(watch.tries, RETRY_S, RETRY_MAX_S)
            return
        watch.obstacle, watch.tries = "", 0
        watch.spike = None if spike and reason == spike[1] else watch.spike
        watch.patrol_s = began_s + (self._fleet.clock.monotonic_s() - began_s) / (
            self._fleet.policy.proofs.patrol_share or 1
        )
        if suspicion := self._fleet.state.proofs.suspicions.get(control_of):
            self._conclude(control_of, suspicion, proof)

    async def _run(self, request: Request, reason: str, *, is_routine: bool) -> RankProof:
        """Raises `GridctlError` or `AgentError` unless there is a verdict."""
        self._fleet.checks.may_start(request.job)
        async with self._starting:
            plan = await self._planner.plan_without_incident(request)
            if self._waiting:
                raise Refused("busy", "its spares are needed")
            if is_routine:
                check_delay(plan, self._fleet.policy)
            name = (
                await apply_by_policy(self._fleet, self._runs, plan, reason, just_made=True, next_spare=False)
            ).id
        await self._runs.wait(name, _RUN_S_MAX)
        if (run := self._fleet.state.run(name)).state != "done":
            raise Refused("step-failed", f"run {name} is {run.state}: {run.text}")
        return run.proofs[0]

    # ----------------------------------------------------------------------------------------------
    # Conclusions

    def _conclude_without_control(self, jobs: dict[str, Job]) -> None:
        for run, suspicion in list(self._fleet.state.proofs.suspicions.items()):
            waited_s = self._fleet.clock.unix_s() - suspicion.t_unix_s
            is_gone = suspicion.job not in jobs and waited_s > RETRY_S
            if suspicion.proof.outvoted == "spare" or is_gone or waited_s > CONTROL_WITHIN_S:
                self._conclude(run, suspicion, None)

    def _conclude(self, run: str, suspicion: Suspicion, control: RankProof | None) -> None:
        """State that no move carries makes two spares agree too. It would show on another rank as well."""
        job, proof = suspicion.job, suspicion.proof
        why, accused = [f"{job}, {proof.line}"], ""
        if proof.outvoted == "spare":
            accused = proof.spare
        elif control and control.verdict == IDENTICAL:
            accused = proof.node
            why += [f"as a control, on {control.node}, {control.line}", _checkpoint_advice(suspicion)]
        if accused:
            text = f"{accused} computes wrongly: {'; '.join(why[1:] or why)}"
            self._monitor.report(self._finding(run, accused, why))
        else:
            found = f"on {control.node}, {control.line}" if control else "no other rank could be tested"
            text = f"no node is accused, since the cause may be state that does not move: {found}"
        note = Note(incident=self._fleet.state.run(run).incident, run=run, job=job, node=proof.node)
        self._fleet.state.write(replace(note, text=text, concludes=True, accused=accused))

    def _finding(self, run: str, node: str, why: list[str]) -> Finding:
        move = self._plan_of(run).moves[0]
        return Finding(
            t_unix_s=self._fleet.clock.unix_s(),
            node=node,
            device=f"gpu:{move.gpus[0]}" if node == move.origin and len(move.gpus) == 1 else "node",
            kind=SILENT_CORRUPTION,
            severity="critical",
            action="drain_and_diagnose",
            preempt_job=True,
            when="now",
            why=[*why, f"see `gridctl run show {run}`"],
            rule="proof.outvoted",
            layer="proof",
            fault="node",
        )

    # ----------------------------------------------------------------------------------------------
    # Spares

    def _plan_of(self, run: str) -> Plan:
        return self._fleet.state.plan(self._fleet.state.runs[run][0])

    def _borrowed(self) -> list[tuple[Plan, str]]:
        """Return the plan and the session of each spare that a proof has left behind when it gave way."""
        state = self._fleet.state
        taken = {spare.session for spare in spares(self._fleet.nodes.values()) if spare.state != "parked"}
        self._returned &= taken
        taken -= self._returned
        return [
            (state.plans[run.plan.id], session)
            for session, run in (state.borrowers().items() if taken else ())
            if session in taken and run.state == "aborted" and not state.runs[run.id][1].undoing
        ]

    async def free_spares(self) -> bool:
        """End all proofs, and wait until their spares are parked again. Return whether there were any."""
        state, was_starting = self._fleet.state, self._starting.locked()
        self._waiting += 1
        try:
            async with self._starting:  # a spare that the pool is starting is of use only once it is parked
                pass
        finally:
            self._waiting -= 1
        running = [run for run in state.unfinished_runs() if self._plan_of(run).traits.borrows]
        for run in running:
            if "retire" in state.runs[run][1].started:  # it is about to park them itself
                await self._runs.wait(run, RETRY_S * 6)
            else:
                await self._runs.discard(run, "its spares are needed")
            await self._fleet.poll.poll_now({move.target.node for move in self._plan_of(run).moves})
        is_lent = bool(was_starting or running or self._returning.locked() or self._borrowed())
        plans = [*map(self._plan_of, running), *(plan for plan, _ in self._borrowed())]
        await self._return_spares()
        await self._await_parked({move.target.session: move.target.node for p in plans for move in p.moves})
        return is_lent

    async def _await_parked(self, lent: dict[str, str]) -> None:
        """A runner or a slot parks the next spare by itself, in its own time. `lent`: session -> node."""
        wanted, until_s = Counter(lent.values()), self._fleet.clock.monotonic_s() + _PARK_S
        while self._fleet.clock.monotonic_s() < until_s:
            nodes = [node for name, node in self._fleet.nodes.items() if name in wanted and node.status]
            parked = Counter(spare.node for spare in spares(nodes) if spare.state == "parked")
            parks = (n.name for n in nodes if n.reachable and n.status and not n.status.cordoned)
            if not (short := {name for name in parks if parked[name] < wanted[name]}):
                return
            await asyncio.sleep(_BUSY_S)
            await self._return_spares()
            await self._fleet.poll.poll_now(short)

    async def _return_spares(self) -> None:
        async with self._returning:
            for plan, session in self._borrowed():
                retire, park = (step.calls for step in plan.steps if step.name in ("retire", "park"))
                call = next(call for call in retire if call.args["session"] == session)
                index = [other for other in retire if other.node == call.node].index(call)
                with skip_if_refused(f"replacing spare {session} on {call.node}"):
                    await self._replace(
                        call, [other for other in park if other.node == call.node][index:][:1]
                    )
                await self._fleet.poll.poll_now({call.node})

    async def _replace(self, retire: Call, parks: list[Call]) -> None:
        """End a spare and park a new one, once. Raises `Refused`."""
        try:
            await self._ops.run_leased(retire, POLICY)
        except Refused as error:
            if error.code not in ("step-failed", "not-found"):  # else it has exited
                await asyncio.sleep(_BUSY_S)
                raise
        self._returned.add(retire.args["session"])
        for park in parks:
            await self._ops.run_leased(park, POLICY, f"c-park-{retire.args['session']}")


def _checkpoint_advice(suspicion: Suspicion) -> str:
    if good := suspicion.good:
        return f"the last checkpoint known to be good is that of step {good.step}: {good.path}"
    return (
        "no checkpoint is known to be good, since none is older than a clean proof of rank"
        f" {suspicion.proof.rank}"
    )
