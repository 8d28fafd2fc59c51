"""The trials of a rehearsal. Each disturbs its job through the plans and runs that a real job would get."""

import asyncio

import msgspec
from msgspec.structs import replace

from gridagent.wire import CutReport, Schedule
from gridagent.wire.proof import rank_steps_max
from gridctl.assess.rehearsal import pause_s
from gridctl.control.checkpoints.restore import restore
from gridctl.control.fleet.state import FleetState
from gridctl.control.rehearsals.job import POLL_S, RehearsedJob, Stopped
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.planner import Planner
from gridctl.errors import Refused
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.recovery.checkpoints import CheckpointRequest
from gridctl.model.recovery.rehearsals import NO_ATTEMPTS, OUT_OF_STEPS, Rehearsal, TrialResult
from gridctl.model.runs import Run
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.swap.selection import status_of

#: By then DDP has rebuilt its buckets, and the session has checked the script.
_DISTURBED_AT = 8
#: Steps for the preparation of a handover and its cutover. The watch after it needs more.
STEPS_BEFORE_WATCH = 35
_CUTOVER_STEPS = 4
#: Step of a run -> the least time between two training steps while it lasts. In others the job waits.
_TRAINS_DURING_S = {"prove": 1.0, "shadow": 0.0, "join": 1.0}


class Trial:
    """One trial. `result` has no identity yet."""

    def __init__(
        self, fleet: FleetState, planner: Planner, runs: RunManager, rehearsal: Rehearsal, name: str
    ) -> None:
        self._fleet, self._planner, self._runs, self._rehearsal = fleet, planner, runs, rehearsal
        self._gate = Gate(who=rehearsal.who, reason=f"{rehearsal.id}: {rehearsal.reason}", yes=True)
        self._source, self._spare = rehearsal.nodes[-2:]
        # Rank 0 writes a script's files. With fewer nodes, the spare may share the last rank's GPU.
        if name == "swap" and len(rehearsal.nodes) > 3:
            self._source = rehearsal.nodes[0]
        self.job = RehearsedJob(fleet, fleet.ops, rehearsal, name)
        self.result = TrialResult(name=name, state="done")
        self.notes: list[str] = []

    async def run(self) -> None:
        """Run the job to its last step. Raises `Stopped`, or `Refused` if the trial fails."""
        disturb = {
            "swap": self._swap,
            "aborted-swap": self._aborted_swap,
            "kill": self._kill,
            "restore": self._restore,
        }.get(self.result.name)
        await self.job.start(_DISTURBED_AT)
        await self.job.until(f"step {_DISTURBED_AT}", self.job.is_waiting)
        if (step := max((rank.step for rank in self.job.ranks), default=0)) > _DISTURBED_AT:
            text = f"the script resumed at step {step - 1}, but every trial must start from scratch"
            raise Refused("step-failed", f"{text}: give it an empty folder for its checkpoints")
        if disturb:
            await disturb()
        if self.result.state == "done":
            await self.job.finish()
            self.result = replace(self.result, pause_s=pause_s(trace for _, trace in self.job.traces))

    async def _swap(self) -> None:
        self.job.may_exit = {(rank.node, rank.pid) for rank in self.job.ranks if rank.node == self._source}
        plan = await self._plan(Request(node=self._source, to=self._spare))
        self._measure(plan, await self._follow(await self._apply(plan)))
        self.result = replace(self.result, predicted_pause_s=plan.cost.pause_s)

    async def _aborted_swap(self) -> None:
        self.job.may_exit = {(self._spare, spare.pid) for spare in status_of(self.job.nodes[-1]).spares}
        run = await self._apply(await self._plan(Request(node=self._source, to=self._spare)))
        aborting = asyncio.create_task(self._abort_when_joined(run, self._fleet.state.seq))
        try:
            await self._follow(run, "aborted")
        finally:
            aborting.cancel()
            (outcome,) = await asyncio.gather(aborting, return_exceptions=True)
        if outcome is not None:
            raise Refused("step-failed", f"run {run} ended early: {self._fleet.state.run(run).text}")

    async def _abort_when_joined(self, run: str, after_seq: int) -> None:
        """Abort at the last moment, when all new process groups exist and must be taken down again."""
        async for record in self._fleet.state.events(after_seq):
            if [record.data.get(key) for key in ("run", "step", "state")] == [run, "join", "done"]:
                await self._runs.abort(run, self._gate)
                return

    async def _kill(self) -> None:
        """Kill all ranks of a node: one alone on another node would change the layout and the rounding."""
        job, victims = self.job, [rank for rank in self.job.ranks if rank.node == self._source]
        victim = victims[0]
        if not victim.protection.attempts and self._rehearsal.watches_loop:  # a kill restarts all its ranks
            await self._restore()
            return
        if not victim.protection.attempts:
            text = f"the job would not survive: {NO_ATTEMPTS}"
            self.result = replace(self.result, state="skipped", text=text)
            return
        if victim.protection.sharded:
            self.result = replace(self.result, text="with a hot standby, since the state is sharded")
            standby = Request(runbook="standby-add", node=self._source, to=self._spare)
            await self._follow(await self._apply(await self._plan(standby)))
            await job.until(f"step {job.wait_at}", job.is_waiting)
        node, job.may_exit = self._fleet.nodes[self._source], {(rank.node, rank.pid) for rank in victims}
        orders = [{"session": rank.session, "step": job.wait_at} for rank in victims]
        # The other nodes go first, so that the death meets them within a step.
        await job.allow(self._rehearsal.steps, self._rehearsal.nodes[:-2])
        await job.operate([to_node(node, "rank.kill", job.name, args) for args in orders])
        await job.allow(self._rehearsal.steps)
        await job.in_state("standing", "the other ranks to notice the death")
        await job.until("their agent to notice it", lambda: all(r.state != "training" for r in job.ranks))
        plan = await self._plan(Request(runbook="recover-rank", to=self._spare))
        self._measure(plan, await self._follow(await self._apply(plan)))

    async def _restore(self) -> None:
        job, step = self.job, self._rehearsal.steps // 2 + 1  # so that no second checkpoint is due

        def written() -> bool:
            savings = [rank.protection.saving for rank in job.ranks]
            if missed := [saving.trouble for saving in savings if saving and saving.missed]:
                raise Refused("step-failed", missed[0])
            return job.is_waiting() and all(saving and saving.step == step for saving in savings)

        request = Request(runbook="checkpoint", schedule=Schedule(every_steps=step, memory_each=0))
        await self._follow(await self._apply(await self._plan(request)))
        await job.allow(step + 2)
        await job.until("the checkpoint", written)
        await job.read()
        await job.start(self._rehearsal.steps, resume=True)
        job.waits_for = "the restore"
        tried = (await restore(self._fleet, CheckpointRequest(name=job.name, gate=self._gate)))[-1]
        if tried.outcome != "restored":
            raise Refused("step-failed", f"the checkpoint was not restored: {tried.why}")
        self.result = replace(self.result, text=f"from step {step}")

    async def _plan(self, request: Request) -> Plan:
        self.job.waits_for = f"a plan for {request.runbook}"
        plan = await self._planner.plan_without_incident(
            replace(request, job=self.job.name, who=self._gate.who)
        )
        if any(spare.seat.slot_of != self.job.name for spare in status_of(self.job.nodes[-1]).spares):
            raise Stopped(f"somebody has parked a spare on {self._spare}")  # the plan may have chosen it
        self.notes += [f"the plan warns: {blocker.text}" for blocker in plan.blockers]
        return plan

    async def _apply(self, plan: Plan) -> str:
        for call in (call for step in plan.steps for call in step.calls if call.kind == "node.cordon"):
            self.job.cordon_reason = call.args["reason"]
            await self.job.allow(self.job.wait_at)
        run = await self._runs.apply(plan.id, replace(self._gate, digest=plan.digest))
        self.result = replace(self.result, runs=[*self.result.runs, run.id])
        return run.id

    async def _follow(self, name: str, expected: str = "done") -> Run:
        """Wait for the run's end, and give the job the training steps that the run needs."""
        job, allowed_s = self.job, 0.0
        last = self._rehearsal.steps - self._fleet.policy.watch_steps - _CUTOVER_STEPS
        proved_at = job.wait_at + rank_steps_max(self._fleet.policy.proofs.steps)
        while (run := self._fleet.state.run(name)).state == "running":
            step = next((step.name for step in run.steps if step.state == "started"), "")
            job.waits_for = f"run {name} {step and f'in step {step}'}".rstrip()
            due = (
                step in _TRAINS_DURING_S
                and self._fleet.clock.monotonic_s() - allowed_s >= _TRAINS_DURING_S[step]
            )
            # While a spare starts or computes, steps would only be taken from the proof's next try.
            asked = any(rank.protection.proving is not False for rank in job.ranks)
            needed = step != "prove" or (asked and job.wait_at < proved_at)
            if due and needed and job.wait_at < last and job.is_waiting():
                allowed_s = self._fleet.clock.monotonic_s()
                await job.allow(job.wait_at + 1)
            await asyncio.sleep(POLL_S)
            await job.poll()
        if run.state != expected:
            hint = f"; {OUT_OF_STEPS}: raise --steps" if job.wait_at == last else ""
            raise Refused("step-failed", f"run {name} is {run.state}: {run.text}{hint}")
        return run

    def _measure(self, plan: Plan, run: Run) -> None:
        values = next(step.values for step in run.steps if step.name == "cut")
        if not (values and values[0]) or any(move.source.state_from for move in plan.moves):
            return  # the report was lost, or a hot standby had the state before the pause
        cutover = msgspec.convert(values[0], CutReport)
        transport_ms = cutover.parts_ms.get("transport")
        rate = cutover.state_bytes / transport_ms * 1e3 if transport_ms else None
        self.result = replace(self.result, state_bytes=cutover.state_bytes, bytes_per_s=rate)
