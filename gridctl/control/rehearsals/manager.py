"""Start rehearsals, run their trials one after the other, journal the results and clean up."""

import asyncio
import logging
import os
import secrets
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.wire.rehearsal import Begin, Order
from gridctl.assess.rehearsal import (
    TrialOutcome,
    differs,
    judge,
    missing_settings,
    unused_generators,
    verdict,
)
from gridctl.common.skipping import skip_if_refused
from gridctl.control.fleet.state import FleetState
from gridctl.control.rehearsals.folder import FolderCopy
from gridctl.control.rehearsals.job import RehearsedJob, Stopped
from gridctl.control.rehearsals.trials import STEPS_BEFORE_WATCH, Trial
from gridctl.control.runs.manager import RunManager
from gridctl.control.runs.planner import Planner
from gridctl.control.scheduler.manager import Schedulers
from gridctl.errors import GridctlError, Refused
from gridctl.model.fleet import Node, join_names
from gridctl.model.plans import Gate
from gridctl.model.records import Audit, Note
from gridctl.model.recovery.rehearsals import (
    CONFIRMATION,
    NODES_MIN,
    Combination,
    Preview,
    Rehearsal,
    RehearsalRequest,
    TrialResult,
)
from gridctl.runbook.engine import gates
from gridctl.runbook.rehearsal import call, dry_calls, has_unchecked_gpus, outline, why_busy
from gridctl.runbook.scheduling import SchedulerView
from gridctl.runbook.swap.preflight import fatal, node_blockers
from gridctl.runbook.swap.selection import refuse_if_fatal, status_of

#: A node waits this long after the deadline for the controller to clean up.
_NODE_GRACE_S = 30.0
#: A trial that takes this long, plus so many times the baseline's time, hangs.
_TRIAL_S, _TRIAL_FACTOR = 300.0, 5
#: Refusals that say nothing about the combination.
_CIRCUMSTANCES = ("fenced", "no-lease", "busy", "frozen", "node-unreachable", "disk-full", "journal")
_CONTROLLER_EXITED = "its controller exited"
_DEMO_ROOT = "GRIDCTL_DEMO"

log = logging.getLogger("gridctl.control")


class RehearsalManager:
    """One per controller. Its methods raise `Refused`."""

    def __init__(self, fleet: FleetState, planner: Planner, runs: RunManager, schedulers: Schedulers) -> None:
        self._fleet, self._planner, self._runs, self._schedulers = fleet, planner, runs, schedulers
        self._known = fleet.state.rehearsals
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._stops: dict[str, asyncio.Future[str]] = {}  #: rehearsal -> why it is to stop

    def find(self, name: str) -> Rehearsal:
        """Return a rehearsal by its id."""
        if name not in self._known:
            raise Refused("unknown-rehearsal", f"unknown rehearsal {name}: see `gridctl rehearsals`")
        return self._known[name]

    async def preview(self, request: RehearsalRequest) -> Preview:
        """Check the request with the nodes, and return what it would do."""
        fleet = self._fleet
        fleet.refresh()
        if request.demo and _DEMO_ROOT not in os.environ:
            raise Refused("bad-request", "only the controller of `gridctl demo` runs a demo")
        if unknown := set(request.nodes) - fleet.nodes.keys():
            raise Refused("unknown-node", f"the fleet has no node {join_names(unknown)}; see `gridctl nodes`")
        if len(set(request.nodes)) < max(NODES_MIN, len(request.nodes)):
            text = f"name at least {NODES_MIN} nodes, each once: two train, and the last one is the spare"
            raise Refused("bad-request", f"{text}. On one machine, use --local")
        if request.steps < (needed := STEPS_BEFORE_WATCH + fleet.policy.watch_steps):
            raise Refused("bad-request", f"with watch_steps of policy.toml, --steps must be {needed} or more")
        scheduling = await self._schedulers.poll_now()
        nodes = list((await fleet.poll.poll_now(set(request.nodes))).values())
        refuse_if_fatal([blocker for node in nodes for blocker in node_blockers(node, "", fleet.policy)])
        refuse_if_fatal(
            [
                fatal("not-idle", f"{n.name} is not idle: {why}")
                for n in nodes
                for why in self._why_busy(n, scheduling)
            ]
        )
        gpus = {node.name: status_of(node).gpus for node in nodes}
        if any(gpus.values()) and (without := [name for name, count in gpus.items() if not count]):
            raise Refused("bad-request", f"no GPU is known on {join_names(without)}: name nodes of one kind")
        rehearsal = outline(request, min(gpus.values()))
        samples_for, now_unix_s = fleet.devices.samples_for, fleet.clock.unix_s()
        if unchecked := [n.name for n in nodes if has_unchecked_gpus(n, samples_for(n.name), now_unix_s)]:
            note = f"GPUs of {join_names(unchecked)} are unmonitored: it is unknown whether they are idle"
            rehearsal = replace(rehearsal, notes=[note, *rehearsal.notes])
        check = Begin(_new_id(), request.program, request.deadline_s)
        await fleet.ops.run_all([call(node, "check", check) for node in nodes], "planner")
        return Preview(rehearsal, dry_calls(rehearsal, fleet.files.urls))

    def _why_busy(self, node: Node, scheduling: SchedulerView) -> Iterator[str]:
        fleet, now_unix_s = self._fleet, self._fleet.clock.unix_s()
        yield from why_busy(node, fleet.devices.samples_for(node.name), scheduling, now_unix_s)
        for run, plan in fleet.state.claims(now_unix_s).runs.items():
            if node.name in (plan.node, *plan.nodes):
                yield f"run {run} has not ended"

    async def start(self, request: RehearsalRequest) -> Rehearsal:
        """Start a rehearsal and return at once."""
        self._fleet.checks.may_start("")
        gate = request.gate or Gate(who="")
        gates.check_confirmed(CONFIRMATION, gate)
        planned, name = (await self.preview(request)).rehearsal, _new_id()
        begun = replace(
            planned, id=name, who=gate.who, reason=gate.reason, started_unix_s=self._fleet.clock.unix_s()
        )
        self._journal(replace(begun, state="running"))
        self._stops[name] = asyncio.get_running_loop().create_future()
        self._tasks[name] = asyncio.create_task(self._run(name, request))
        return self._known[name]

    async def stop(self, name: str, gate: Gate) -> Rehearsal:
        """Stop a rehearsal if it runs, and return it once its nodes are cleaned up."""
        self._fleet.checks.may_act()
        gates.check_confirmed(self.find(name).id, gate)
        await self._stop([name], f"{gate.who} stopped it: {gate.reason}")
        return self._known[name]

    def record(self, rehearsal: Rehearsal) -> Rehearsal:
        """Journal the result of `gridctl rehearse --local`, which had a controller of its own."""
        self._fleet.checks.may_act()
        # An assumption or a slot may have failed it, although all trials have passed.
        ended = rehearsal.state in ("stopped", "failed", verdict(rehearsal.trials)[0])
        if not (rehearsal.local and ended) or rehearsal.id in self._known:
            raise Refused("bad-request", "only the result of a local rehearsal can be recorded, and once")
        self._journal(rehearsal)
        return rehearsal

    async def tick(self) -> None:
        """Clean up after an earlier controller, and on nodes that missed a rehearsal's end."""
        self._tasks = {name: task for name, task in self._tasks.items() if not task.done()}
        reports = (
            node.status.rehearsal for node in self._fleet.nodes.values() if node.reachable and node.status
        )
        left = {report.id for report in reports if report}
        for name, rehearsal in () if self._fleet.read_only else self._known.items():
            if name not in self._tasks and (rehearsal.state == "running" or name in left):
                self._tasks[name] = asyncio.create_task(self._end(name, "stopped", _CONTROLLER_EXITED))

    async def close(self) -> None:
        """Stop all rehearsals."""
        await self._stop(list(self._tasks), _CONTROLLER_EXITED)

    async def _stop(self, names: list[str], why: str) -> None:
        for name in names:
            if (stop := self._stops.get(name)) and not stop.done():
                stop.set_result(why)
        await asyncio.gather(*filter(None, map(self._tasks.get, names)), return_exceptions=True)

    async def _run(self, name: str, request: RehearsalRequest) -> None:
        deadline_s, stop = self._known[name].deadline_s, self._stops[name]
        trials = asyncio.create_task(self._run_trials(name, request))
        ends: list[asyncio.Future[Any]] = [trials, stop]
        await asyncio.wait(ends, timeout=deadline_s, return_when=asyncio.FIRST_COMPLETED)
        trials.cancel()
        (error,) = await asyncio.gather(trials, return_exceptions=True)
        del self._stops[name]
        if error is None:
            results = self._known[name].trials
            await self._end(name, *verdict(results, [result.name for result in results]))
        elif isinstance(error, asyncio.CancelledError):
            late = f"its deadline of {deadline_s:g} s has passed (--deadline)"
            await self._end(name, "stopped", stop.result() if stop.done() else late)
        elif isinstance(error, GridctlError):
            await self._end(name, "stopped", str(error))
        else:
            log.error("%s failed", name, exc_info=error)
            await self._end(name, "stopped", f"the controller failed: {error!r}; please report it")

    async def _run_trials(self, name: str, request: RehearsalRequest) -> None:
        rehearsal, program = self._known[name], request.program
        job = RehearsedJob(self._fleet, self._fleet.ops, rehearsal, "begin")
        if copy := FolderCopy(Path(program.cwd), Path(os.environ[_DEMO_ROOT])) if request.demo else None:
            notes = await asyncio.to_thread(copy.renew)
            program, rehearsal = copy.relocate(program), replace(rehearsal, notes=[*rehearsal.notes, *notes])
        begin = Begin(name, program, rehearsal.deadline_s + _NODE_GRACE_S)
        await job.operate([call(node, "begin", begin) for node in job.nodes])
        outcomes: dict[str, TrialOutcome] = {}
        timeout_s, began_s = None, self._fleet.clock.monotonic_s()
        for planned in rehearsal.trials:
            if copy and outcomes:
                if planned.name == "repeat" and not differs(outcomes):
                    self._journal(replace(rehearsal, trials=rehearsal.trials[:-1]))
                    return
                await job.clear()
                await asyncio.to_thread(copy.renew)
            self._journal(_with(rehearsal, replace(planned, state="running")))
            trial = Trial(self._fleet, self._planner, self._runs, rehearsal, planned.name)
            await self._try(name, trial, timeout_s)
            self._journal(rehearsal := self._judged(self._known[name], trial, outcomes))
            if planned.name in ("baseline", "repeat") and planned.name not in outcomes:
                return
            timeout_s = timeout_s or _TRIAL_S + _TRIAL_FACTOR * (self._fleet.clock.monotonic_s() - began_s)

    async def _try(self, name: str, trial: Trial, timeout_s: float | None) -> None:
        """Run a trial. A failure becomes its result, unless circumstances caused it."""
        try:
            async with asyncio.timeout(timeout_s):
                await trial.run()
            return
        except asyncio.CancelledError:
            text = f"stopped while waiting for {trial.job.waits_for}"
            self._journal(_with(self._known[name], replace(trial.result, state="skipped", text=text)))
            raise
        except TimeoutError:
            text = f"timed out waiting for {trial.job.waits_for}"
        except Refused as error:
            if error.code in _CIRCUMSTANCES:
                raise Stopped(error.text) from error
            text = error.text
        await trial.job.poll()
        trial.result = replace(trial.result, state="failed", text=text)
        await self._discard_runs(name)

    def _judged(self, rehearsal: Rehearsal, trial: Trial, outcomes: dict[str, TrialOutcome]) -> Rehearsal:
        """Return the rehearsal with what the trial has shown, and add that to `outcomes`."""
        result, notes, combinations = (
            trial.result,
            [*rehearsal.notes, *trial.notes],
            [*rehearsal.combinations],
        )
        traces = sorted(trial.job.traces, key=lambda pair: pair[1].rank)
        for node, final in ((node, trace.final) for node, trace in traces if trace.final):
            status = status_of(self._fleet.nodes[node])
            combinations.append(Combination.from_facts(final.facts, status.driver))
            rehearsal = replace(rehearsal, facts=rehearsal.facts or final.facts)
            if status.gpus and final.facts["device"] == "cpu":
                notes.append(
                    "the job trained on the CPU although there are GPUs: it proves nothing about them"
                )
        if result.state == "done":
            outcomes[result.name] = TrialOutcome(
                (t for _, t in traces),
                rehearsal.world_size,
                rehearsal.steps,
                is_watched=rehearsal.watches_loop,
            )
        if "repeat" in outcomes:
            rehearsal = replace(rehearsal, settings=missing_settings(rehearsal.facts, outcomes))
            if unused := unused_generators(outcomes["baseline"], outcomes["repeat"]):
                notes.append(f"not compared, since unseeded and without effect: {join_names(unused)}")
        rehearsal = replace(_with(rehearsal, result), notes=list(dict.fromkeys(notes)))
        # All of them, since a demo's repeat comes last. The first is the baseline.
        trials = [judge(one, outcomes) if one.name in list(outcomes)[1:] else one for one in rehearsal.trials]
        return replace(rehearsal, trials=trials, combinations=list(dict.fromkeys(combinations)))

    async def _discard_runs(self, name: str) -> None:
        for run, plan in self._fleet.state.claims(self._fleet.clock.unix_s()).runs.items():
            if plan.job.startswith(f"{name}."):
                await self._runs.discard(run, f"{name} has ended its job")

    async def _end(self, name: str, state: str, text: str) -> None:
        """Clean up, and journal the end. If the journal cannot be written, `tick` tries again."""
        rehearsal, nodes = self._known[name], self._fleet.nodes
        with skip_if_refused(f"ending rehearsal {name}", repeats=True):
            try:
                await self._discard_runs(name)
            finally:
                notes = await self._clean_up(rehearsal, filter(None, map(nodes.get, rehearsal.nodes)))
            if rehearsal.state == "running":
                trials = [
                    TrialResult(name=t.name, state="skipped") if t.state in ("planned", "running") else t
                    for t in rehearsal.trials
                ]
                if state == "stopped" and (so_far := verdict(trials))[0] == "failed":
                    (state, text), notes = so_far, [*notes, text]
                ended = replace(rehearsal, state=state, text=text, ended_unix_s=self._fleet.clock.unix_s())
                self._journal(replace(ended, trials=trials, notes=[*rehearsal.notes, *notes]))

    async def _clean_up(self, rehearsal: Rehearsal, nodes: Iterable[Node]) -> list[str]:
        """End the rehearsal on its nodes; return a note for each that did not confirm it."""
        ends = (self._fleet.ops.run(call(node, "end", Order(rehearsal.id)), rehearsal.who) for node in nodes)
        errors = [end for end in await asyncio.gather(*ends, return_exceptions=True) if end]
        await self._fleet.poll.poll_now(set(rehearsal.nodes))
        return [f"not cleaned up yet: {error}. The agent does it by the deadline" for error in errors]

    def _journal(self, rehearsal: Rehearsal) -> None:
        """Journal the start and the end as actions, and the progress between them as notes."""
        before, stored = self._known.get(rehearsal.id), msgspec.to_builtins(rehearsal)
        if before and before.state == rehearsal.state:
            trial = [trial for trial in rehearsal.trials if trial.state != "planned"][-1]
            self._fleet.state.write(
                Note(rehearsal=stored, text=f"{rehearsal.id}: {trial.name} {trial.state}")
            )
            return
        audit = Audit(what="rehearsal", id=rehearsal.id, who=rehearsal.who, reason=rehearsal.reason)
        text = f"{rehearsal.id} on {rehearsal.place}: {rehearsal.text or rehearsal.reason}"
        self._fleet.state.write(replace(audit, state=rehearsal.state, text=text, rehearsal=stored))


def _with(rehearsal: Rehearsal, result: TrialResult) -> Rehearsal:
    return replace(rehearsal, trials=[result if t.name == result.name else t for t in rehearsal.trials])


def _new_id() -> str:
    return f"rehearsal-{secrets.token_hex(4)}"
