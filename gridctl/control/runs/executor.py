"""Execute the engine's effects for one run: write the journal first, then call the agents."""

import asyncio
import logging
from collections.abc import Awaitable
from importlib import import_module
from typing import Any

import msgspec

from gridagent.wire import EXTENSIBLE, LaunchSpec, OpRequest, OpStatus, cap_s
from gridagent.wire.proof import NOISE
from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.polling.step_cache import LONG_STEPS_MAX
from gridctl.control.fleet.state import FleetState
from gridctl.control.incidents.evidence import collect
from gridctl.control.runs import admission, snapshot_keys
from gridctl.detect.job.lost_nodes import SILENT_S
from gridctl.errors import Refused
from gridctl.model.fleet import JobIndex
from gridctl.model.health.evidence import EvidenceRequest
from gridctl.model.plans import Call, Plan
from gridctl.model.records import StepRecord
from gridctl.model.runbooks import ALL_RUNBOOKS
from gridctl.model.security.attestation import ATTEST
from gridctl.model.security.exposure import of_step, opening
from gridctl.ports.agents import AgentError, AgentRefused, AgentUnreachable
from gridctl.runbook.engine import events
from gridctl.runbook.engine.machine import Checks, RunState, advance
from gridctl.runbook.engine.references import launch_digest, launches_in, member_lists, resolve
from gridctl.runbook.engine.watch import Pause, RankReport, describe_pending

_log = logging.getLogger(__name__)

MODULES = {
    name: import_module(f"gridctl.runbook.{traits.checks}")
    for name, traits in ALL_RUNBOOKS.items()
    if traits.checks
}
CHECKS = Checks(
    by_name={name: check for module in MODULES.values() for name, check in module.CHECKS.items()},
    settled={name: module.settled for name, module in MODULES.items() if hasattr(module, "settled")},
)

RETRY_S = 0.5
#: Added to a call's deadline, so that the agent's own deadline fires before its silence fails the call.
SLACK_S = 5.0
#: A timer this late means that this process was suspended, and the awaited reply may be waiting unread.
LATE_S = 1.0
#: The last steps may still be in transit after the job's last rank has exited.
LAST_STEPS_S = 3.0
#: Every rank's step wakes the watch, and each look polls all nodes: it pauses for this long per rank.
WATCH_PAUSE_S = 0.002
#: For so long, a watch waits for ranks that evaluate, save or go back to a snapshot.
WATCHED_PAUSE_S_MAX = 600.0


class Driver:
    """Drives one run. `drive` returns when the run has ended or is held."""

    def __init__(self, fleet: FleetState, run: str, plan: Plan, who: str) -> None:
        _, progress = fleet.state.runs.get(run, ("", None))
        state = RunState(checks=CHECKS, run=run, plan=plan)
        self.state = state if progress is None else msgspec.structs.replace(state, progress=progress)
        self.halted: events.Halted | None = None  #: why this driver abandoned an unfinished run
        self._fleet = fleet
        self._who = who
        self._member_lists = member_lists(plan)
        self._urls = {member.node: member.url for member in plan.members}
        self._urls |= {move.origin: move.origin_url for move in plan.moves}
        self._events: asyncio.Queue[events.Event] = asyncio.Queue()
        self._tasks: set[asyncio.Task[None]] = set()
        self._calls: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def post(self, event: events.Event) -> None:
        """Queue an event, e.g. an operator's request or a lost lease."""
        self._events.put_nowait(event)

    async def drive(self, first: events.Event) -> None:
        """Run the engine until it emits `Stop`, then cancel all remaining tasks."""
        event = first
        try:
            while not self._handle(event):
                event = await self._events.get()
        finally:
            self._fleet.state.advancing.pop(self.state.run, None)
            if self._timer:
                self._timer.cancel()
            await cancel_all(*self._tasks)

    def _handle(self, event: events.Event) -> bool:
        """Advance the engine by one event and start its effects. Returns whether to stop."""
        if isinstance(event, events.Halted):
            self.halted = event
        self.state, effects = advance(self.state, event)
        for effect in effects:
            if isinstance(effect, events.Stop):
                return True
            try:
                self._start(effect)
            except Refused as refused:  # journal error: no later effect may run
                return self._handle(events.Halted(refused.code, refused.text))
        return False

    def _start(self, effect: events.Effect) -> None:
        match effect:
            case events.Record(StepRecord(state="started", step=step) as data):
                exposed = of_step(self.state.run, self.state.plan, step, self._fleet.nodes)
                self._fleet.state.write(msgspec.structs.replace(data, **opening(exposed)))
            case events.Record(data):
                self._fleet.state.write(data)
            case events.Arm(token, after_s):
                self._arm(events.Deadline(token), after_s)
            case events.Postpone(token, after_s):
                if self._timer and asyncio.get_running_loop().time() + after_s > self._timer.when():
                    self._arm(events.Deadline(token), after_s)
            case events.Send(op, call):
                task = self._spawn(self._send_unless_lost(op, call))
                self._calls.add(task)
                task.add_done_callback(self._calls.discard)
            case events.Drop():
                for task in self._calls:
                    task.cancel()
            case events.Observe(after_s):
                self._spawn(self._observe(after_s))
            case events.Watch(steps):
                self._spawn(self._watch(steps))

    def _arm(self, deadline: events.Deadline, after_s: float) -> None:
        """Schedule the deadline event. If the process was suspended, postpone it to read pending replies."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + after_s

        def on_timeout() -> None:
            if loop.time() - due_s > LATE_S:
                self._arm(deadline, SLACK_S)
            else:
                self.post(deadline)

        if self._timer:
            self._timer.cancel()
        self._timer = loop.call_at(due_s, on_timeout)

    def _spawn(self, work: Awaitable[events.Event]) -> asyncio.Task[None]:
        async def report() -> None:
            self.post(await work)

        task = asyncio.create_task(report())
        self._tasks.add(task)
        task.add_done_callback(self._done)
        return task

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()):
            _log.error("a run has failed in the controller", exc_info=error)
            self.post(events.Halted("internal", f"the controller failed in this run: {error!r}"))

    async def _observe(self, after_s: float) -> events.Event:
        await asyncio.sleep(after_s)
        plan, fleet = self.state.plan, self._fleet
        nodes = await fleet.poll.poll_now(plan.nodes if plan.assume_dead else {plan.node, *plan.nodes})
        return events.Observed(
            nodes, fleet.devices.samples_for(plan.node), fleet.state.incidents.get(plan.incident)
        )

    # ----------------------------------------------------------------------------------------------
    # Calls

    async def _send_unless_lost(self, op: str, call: Call) -> events.Event:
        """A stalled job with a rung left must not wait out the deadline of a call to a dead node."""
        if not (self.state.plan.standing and self._fleet.policy.unattended):
            return await self._send(op, call)
        sending = asyncio.ensure_future(self._send(op, call))
        try:
            while not (await asyncio.wait([sending], timeout=RETRY_S))[0]:
                node = self._fleet.nodes.get(call.node)
                if node and not node.reachable and self._fleet.clock.unix_s() - node.seen_unix_s > SILENT_S:
                    text = f"{call.kind} on {call.node}: it has not answered for {SILENT_S:.0f} s"
                    return events.OpEnded(op, False, code="node-unreachable", text=text)
            return sending.result()
        finally:
            sending.cancel()

    async def _send(self, op: str, call: Call) -> events.Event:
        """Retry the call until it is answered or times out. The operation id makes retries safe."""
        if call.kind == "evidence.collect":
            return await self._collect(op)
        until_s = self._fleet.clock.monotonic_s() + call.deadline_s + SLACK_S
        try:
            if call.kind == "snapshot.unlock":
                return await self._unlock(op, call, until_s)
            args = await self._resolve_args(call)
            if call.kind == ATTEST:
                return await self._attest(op, msgspec.structs.replace(call, args=args))
            status = await self._call_with_retries(op, call, args, until_s)
        except AgentRefused as error:
            if error.code == "fenced":  # another controller holds the lease: neither continue nor roll back
                return events.Halted("fenced", f"{call.node}: {error.text}")
            return events.OpEnded(op, False, code=error.code, text=f"{call.node}: {error.text}", began=False)
        except AgentUnreachable as error:
            text = f"{call.kind} on {call.node}: {error}. The node's state is unknown, not failed"
            return events.OpEnded(op, False, code="node-unreachable", text=text)
        if status.state == "done":
            return events.OpEnded(op, True, value=status.value)
        code = "interrupted" if status.state == "interrupted" else "op-failed"
        text = status.error or f"it is {status.state}"
        return events.OpEnded(op, False, code=code, text=f"{call.kind} on {call.node}: {text}")

    async def _attest(self, op: str, call: Call) -> events.Event:
        async def send(part: Call) -> OpStatus:
            until_s = self._fleet.clock.monotonic_s() + part.deadline_s
            return await self._call_with_retries(self._fleet.state.new_id(op), part, part.args, until_s)

        about = {"incident": self.state.plan.incident, "run": self.state.run, "who": self._who}
        try:
            quoted = await admission.admit(self._fleet, call, send, about)
        except Refused as error:
            return events.OpEnded(op, False, code=error.code, text=error.text)
        return events.OpEnded(op, True, value=msgspec.to_builtins(quoted, str_keys=True))

    async def _unlock(self, op: str, call: Call, until_s: float) -> events.Event:
        """Release a snapshot's key. Each try has new operation ids, as an offer serves only once."""

        async def send(part: Call) -> Any:
            status = await self._call_with_retries(self._fleet.state.new_id(op), part, part.args, until_s)
            if status.state != "done":
                raise Refused("op-failed", status.error or f"it is {status.state}")
            return status.value

        try:
            await snapshot_keys.unlock(self._fleet, call, send, self._who, self.state.run)
        except Refused as error:
            return events.OpEnded(
                op, False, code=error.code, text=f"{call.kind} on {call.node}: {error.text}"
            )
        return events.OpEnded(op, True, value={})

    async def _collect(self, op: str) -> events.Event:
        """Collect, fetch and journal the evidence of the plan's incident, as `gridctl collect` does."""
        plan, folder = self.state.plan, self._fleet.home.evidence
        wanted = EvidenceRequest(target=plan.incident, folder=str(folder), who=self._who)
        try:
            found = await collect(self._fleet, wanted)
        except Refused as error:
            text = f"cannot collect evidence, so nothing was reset: {error.text}. To skip it: `{plan.command}"
            return events.OpEnded(op, False, code=error.code, text=f"{text} --without-evidence WHY`")
        return events.OpEnded(op, True, value={"id": found.id, "file": found.file, "sha256": found.sha256})

    async def _call_with_retries(self, op: str, call: Call, args: dict[str, Any], until_s: float) -> OpStatus:
        cap_at_s = self._fleet.clock.monotonic_s() + cap_s(call.deadline_s)
        while True:
            request = OpRequest(
                id=op,
                run=self.state.run,
                fence=self._fleet.lease.fence_on(call.node),
                holder=self._fleet.lease.holder,
                who=self._who,
                kind=call.kind,
                job=call.job,
                args=args,
                deadline_s=call.deadline_s,
                extends=call.kind in EXTENSIBLE,
            )
            try:
                status = await self._fleet.ops.operate(call.url, request)
                if status.state != "accepted":
                    return status
                if status.progress:
                    left_s = min(status.left_s, cap_at_s - self._fleet.clock.monotonic_s())
                    until_s = max(until_s, self._fleet.clock.monotonic_s() + left_s + SLACK_S)
                    self.post(events.OpAdvanced(op, left_s))
                    self._fleet.state.advancing[self.state.run] = (
                        self.state.step,
                        f"{call.node}: {status.progress}",
                    )
                if status.left_s > 0:  # the agent has waited, and a pause here would delay the result
                    continue
            except AgentUnreachable:
                if self._fleet.clock.monotonic_s() >= until_s:
                    raise
            except AgentRefused as error:
                # A returning node gets the lease at the next renewal, and one that is busy with the rest of
                # an earlier run will become free.
                if (
                    error.code not in ("starting", "stopping", "no-lease", "busy")
                    or self._fleet.clock.monotonic_s() >= until_s
                ):
                    raise
            await asyncio.sleep(RETRY_S)

    async def _read_launch(self, url: str, job: str, rank: int) -> LaunchSpec:
        """Read a rank's command. One lost reply, or a pause of this controller, must not abort the run.

        There is only one more try, since the call's own deadline would wait minutes for a dead node.
        """
        try:
            return await self._fleet.agents.launch(url, job, rank)
        except AgentUnreachable:
            await asyncio.sleep(RETRY_S)
            return await self._fleet.agents.launch(url, job, rank)

    async def _resolve_args(self, call: Call) -> dict[str, Any]:
        """Return the call's arguments with references resolved. Raises `AgentError`."""
        launches = {}
        for wanted in launches_in(call.args):
            url = self._urls[wanted["node"]]
            spec = await self._read_launch(url, wanted["job"], wanted["rank"])
            if launch_digest(spec) != wanted["sha256"]:
                raise AgentRefused(
                    "stale-plan",
                    f"the launch command of rank {wanted['rank']} of {wanted['job']} does not match the plan",
                )
            launches[wanted["sha256"]] = msgspec.to_builtins(spec)
        args: dict[str, Any] = resolve(call.args, self.state.progress.done, launches, self._member_lists)
        reason = self._fleet.state.reasons.get(self.state.run)
        # A rehearsal's agents recognize its cordon by the plan's words.
        if call.kind == "node.cordon" and reason and not is_rehearsal(self.state.plan.job):
            return {**args, "reason": reason}
        return args

    # ----------------------------------------------------------------------------------------------

    async def _watch(self, steps: int) -> events.Event:
        """Wait for `steps` steps of all ranks in the new generation, the job's end, or a rank's death."""
        plan, log, policy = self.state.plan, self._fleet.steps, self._fleet.policy
        ranks = sorted({member.rank for member in plan.members})
        over = False
        lost: list[int] = []
        pause = Pause(ranks, plan.epoch_to, steps, self._fleet.clock.monotonic_s() + WATCHED_PAUSE_S_MAX)
        while True:  # do not poll nodes until the first step after the cutover, or for a second
            with_steps = asyncio.create_task(log.changed())
            await asyncio.wait([with_steps], timeout=LAST_STEPS_S if over else 1.0)
            with_steps.cancel()
            after = log.after(plan.job, ranks, plan.epoch_to)
            complete = all(len(after[rank]) >= steps for rank in ranks)
            if complete or over or lost:
                break
            reports = await self._rank_reports(plan)
            over = {rank.state for rank in reports.values()} == {"finished"}
            lost = sorted(number for number, rank in reports.items() if rank.state == "lost")
            received = {rank: len(after[rank]) for rank in ranks}
            text = describe_pending(plan.members, steps, received, reports)
            self.post(events.WatchPending(text, pause.lasts(reports, self._fleet.clock.monotonic_s())))
            await asyncio.sleep(WATCH_PAUSE_S * len(ranks))
        before = log.before(plan.job, ranks, plan.epoch_to, policy.band_steps)
        job = JobIndex(self._fleet.nodes.values()).get(plan.job)
        skips = job.skips if job else []  # they have no loss
        watched = {rank: [one for one in after[rank] if one.step not in skips][:steps] for rank in ranks}
        has_gone_back = any(
            after[rank] and before[rank] and after[rank][0].step <= before[rank][-1].step for rank in ranks
        )
        earlier = log.before(plan.job, ranks, plan.epoch_to, LONG_STEPS_MAX) if has_gone_back else {}
        proof = self._fleet.state.proofs.newest(job) if job else None
        is_noisy = proof is not None and proof.verdict == NOISE
        return events.Watched(before, watched, [] if complete else lost, earlier, is_noisy)

    async def _rank_reports(self, plan: Plan) -> dict[int, RankReport]:
        """Return the state of the new generation's ranks, from the agents that answer.

        "lost" means that the agent saw the process exit; a reconnecting session is not lost. If other ranks
        are blocked, a target that its agent does not list counts as lost: it died before it first reported.
        """
        try:
            nodes = await self._fleet.poll.poll_now({member.node for member in plan.members})
        except AgentError:
            return {}
        sessions = {member.session for member in plan.members if member.role != "source"}
        statuses = [node.status for node in nodes.values() if node.reachable and node.status]
        reports = {
            rank.rank: RankReport(rank.state, rank.epoch, rank.step)
            for status in statuses
            for rank in status.ranks
            if rank.session in sessions
        }
        if any(rank.state == "standing" for rank in reports.values()):
            answering = {status.node for status in statuses}
            for member in plan.members:
                if member.role == "target" and member.node in answering:
                    reports.setdefault(member.rank, RankReport("lost", plan.epoch_to, -1))
        return reports
