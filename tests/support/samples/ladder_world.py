"""Jobs that share nodes, for the real ladder, journal and restart plans, on a clock that never waits.

The world stands in for the agents and for the driver of runs. Its runners never give up by themselves.
"""

import asyncio
import contextlib
import random
import selectors
import time
from collections.abc import Iterator
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import fields, replace

from gridagent.wire import NodeStatus
from gridagent.wire.runner import Activity, Failure, RunnerStatus
from gridagent.wire.sizes import Sizes
from gridctl.control.fleet.polling.lag import Lag
from gridctl.control.ladder.manager import Ladder
from gridctl.control.ladder.observer import FixInputsCache
from gridctl.control.runs.restart_plans import plan_restart
from gridctl.errors import Refused
from gridctl.journal.state import POLICY, JournalState
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan
from gridctl.model.policy import Policy
from gridctl.model.records import PlanRecord, RunRecord, StepRecord
from gridctl.runbook.scheduling import SchedulerView

_EMPTY = {field.name: field.type() for field in fields(NodeStatus) if field.required}


@contextlib.contextmanager
def virtual_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Yield an event loop that moves the clocks forward instead of sleeping."""
    clock = SimpleNamespace(now_s=1_800_000_000.0)

    class Skipping(selectors.DefaultSelector):
        def select(self, timeout=None):
            clock.now_s += (timeout or 0.0) + 1e-4
            return super().select(0)

    with (
        pytest.MonkeyPatch.context() as patch,
        contextlib.closing(asyncio.SelectorEventLoop(Skipping())) as loop,
    ):
        for name in ("time", "monotonic"):
            patch.setattr(time, name, lambda: clock.now_s)
        yield loop


class World:
    """Each job has one runner on each node. `sizes` is its range, by job."""

    def __init__(
        self, state: JournalState, nodes: int, sizes: dict[str, Sizes | None], seed: int = 0
    ) -> None:
        self.state = state
        self.names = [f"n{at}" for at in range(nodes)]
        self.runners = {
            (job, name): self._runner(job, rank, own)
            for job, own in sizes.items()
            for rank, name in enumerate(self.names)
        }
        self.lost: dict[str, float] = {}  #: node -> since when
        self.refuses_until_s = 0.0  #: no lease is to be had until then
        self.failure_share = 0.0  #: of the calls and the runs
        self.ended: dict[
            str, tuple[float, int]
        ] = {}  #: job -> when its first runner was ended, and its status
        self.restarted: list[tuple[float, str]] = []
        self._random = random.Random(seed)
        self._held: set[str] = set()  #: nodes that a run has
        self._running: dict[str, asyncio.Task] = {}
        self.nodes: dict[str, Node] = {}
        self.fleet = self._fleet()
        self.monitor = SimpleNamespace(
            jobs=[],
            nodes_changed=lambda _: None,
            findings=lambda _: [],
            verdict=lambda _: "healthy",
            why_not_evict=lambda _: "",
            warnings=lambda _: [],
            is_in_doubt=lambda _: False,
        )
        self.look()

    def _runner(self, job: str, rank: int, sizes: Sizes | None) -> RunnerStatus:
        now_s = time.time()
        status = RunnerStatus(
            job, len(self.names), "running", rank, local_rank=0, launch=job, restarts_max=100, hold_s=600.0
        )
        return replace(
            status,
            id=f"{job}{rank}",
            connected=True,
            launched_unix_s=now_s,
            started_unix_s=now_s,
            sizes=sizes,
        )

    def _fleet(self) -> SimpleNamespace:
        async def poll_now(_names):
            return self.look()

        return SimpleNamespace(
            clock=self.state.clock,
            state=self.state,
            nodes=self.nodes,
            policy=Policy(auto="unattended"),
            read_only="",
            home=SimpleNamespace(job=None),
            role=SimpleNamespace(lost_nodes=set, newest_attempt=int),
            checks=SimpleNamespace(may_start=lambda _: None),
            files=SimpleNamespace(config_error=""),
            poll=SimpleNamespace(
                nodes=self.nodes, poll_now=poll_now, lag=Lag(time.monotonic), clock=self.state.clock
            ),
            devices=SimpleNamespace(samples_for=lambda _: {}),
            scheduling=SchedulerView([]),
            agents=None,
        )

    def ladder(self) -> Ladder:
        """Return that of a new controller."""
        allocations = SimpleNamespace(end_of=lambda _: None, is_in_doubt=lambda _: False)
        ops = SimpleNamespace(
            new_id=self.state.new_id,
            checks=self.fleet.checks,
            leased=self._leased,
            run=self._call,
            preempt=self._nothing,
        )
        runs = SimpleNamespace(plan=self._plan, apply=self._apply, wait=self._wait)
        tests = SimpleNamespace(test=self._nothing, quarantine_failed=lambda _: None)
        return Ladder(self.fleet, ops, self.monitor, runs, allocations, tests)

    def shown_exits(self) -> dict[str, float]:
        """Return when each stalled job exits, as every screen says."""
        return {
            job: stall.exit_unix_s
            for job, stall in FixInputsCache(self.fleet, self.monitor).now().stalls.items()
        }

    # What happens.

    def lose(self, name: str) -> None:
        self.lost.setdefault(name, time.time())
        for job, node in self.runners:
            if node == name and self.runners[job, node].state == "running":
                self._break(job)

    def bring_back(self, name: str) -> None:
        """The node's runners find that their peers have failed, or have gone on without them."""
        self.lost.pop(name, None)
        for (job, node), runner in self.runners.items():
            if node == name and runner.state != "ended":
                if job in self.ended:
                    self._change(job, node, state="ended", gone=True)
                elif runner.attempt < max(one.attempt for one in self.of(job)):
                    self._change(job, node, state="idle", rank=-1, failure=None)
                elif runner.state == "running" and not self.trains(job):
                    self._fail(job, node, "connection")

    def crash(self, job: str, name: str) -> None:
        if name not in self.lost and self.runners[job, name].state == "running":
            self._fail(job, name, "signal")
            self._break(job)

    def of(self, job: str) -> list[RunnerStatus]:
        """Return the job's runners on the nodes that are not lost."""
        return [one for (own, node), one in self.runners.items() if own == job and node not in self.lost]

    def trains(self, job: str) -> bool:
        running = [one for one in self.of(job) if one.state == "running"]
        return bool(running) and sorted(one.rank for one in running) == list(range(running[0].world_size))

    def _break(self, job: str) -> None:
        for name in set(self.names) - self.lost.keys():
            if self.runners[job, name].state == "running":
                self._fail(job, name, "connection")

    def _fail(self, job: str, name: str, kind: str) -> None:
        self._change(job, name, state="failed", failure=Failure(kind, kind, -9, time.time()))

    def _change(self, job: str, name: str, **changes) -> None:
        self.runners[job, name] = replace(self.runners[job, name], changed_unix_s=time.time(), **changes)

    def look(self) -> dict[str, Node]:
        """Poll all nodes."""
        now_s = time.time()
        for name in self.names:
            if name in self.lost:
                self.nodes[name] = replace(self.nodes[name], reachable=False)
                continue
            runners = [
                replace(one, activity=self._activity(job), missing=self._missed(job))
                for (job, node), one in self.runners.items()
                if node == name
            ]
            status = NodeStatus(**{**_EMPTY, "node": name, "now_unix_s": now_s, "runners": runners})
            self.nodes[name] = Node(name=name, url="", reachable=True, seen_unix_s=now_s, status=status)
        return self.nodes

    def _activity(self, job: str) -> Activity:
        now_s = time.time()
        return Activity(now_s, now_s, checkpoint_unix_s=now_s, trained_unix_s=now_s * self.trains(job))

    def _missed(self, job: str) -> dict[str, float]:
        attempt = max(one.attempt for one in self.of(job))
        holders = (
            name
            for name in self.lost
            if (one := self.runners[job, name]).rank >= 0 and one.attempt == attempt
        )
        return {name: self.lost[name] for name in holders}

    # The agents and the driver.

    async def _nothing(self, *_, **__) -> list:
        return []

    @contextlib.asynccontextmanager
    async def _leased(self, _user, _nodes):
        if time.time() < self.refuses_until_s:
            raise Refused("no-lease", "another controller holds it")
        yield

    async def _call(self, call, *_) -> None:
        if call.kind != "runner.end":
            return
        if call.node in self._held or call.node in self.lost or self._random.random() < self.failure_share:
            raise Refused("busy", f"{call.node} is held")
        self.ended.setdefault(call.job, (time.time(), call.args["status"]))
        self._change(call.job, call.node, state="ended", gone=True)

    async def _plan(self, request, poll_only=None) -> Plan:
        inputs = SimpleNamespace(
            fleet=self.fleet,
            monitor=self.monitor,
            nodes=dict(self.look()),
            candidates=lambda _: {},
            preview=False,
        )
        plan = await plan_restart(inputs, request)
        self.state.write(PlanRecord(incident=plan.incident, plan=msgspec.to_builtins(plan)))
        return plan

    async def _apply(self, plan_id: str, *_, **__):
        plan = self.state.plan(plan_id)
        if self._held & plan.nodes:
            raise Refused("busy", "a node serves one run at a time")
        async with self._leased("", plan.nodes):
            name = f"r-{len(self.state.runs)}"
            self._held |= plan.nodes
            self.state.driven.add(name)
            self.state.write(
                RunRecord(run=name, plan=plan.id, incident=plan.incident, state="running", who=POLICY)
            )
            self._running[name] = asyncio.create_task(self._drive(name, plan))
        return self.state.run(name)

    async def _drive(self, name: str, plan: Plan) -> None:
        await asyncio.sleep(self._random.uniform(1, 25))
        is_done = plan.nodes.isdisjoint(self.lost) and self._random.random() >= self.failure_share
        if is_done:
            self.restarted.append((time.time(), plan.job))
            for call in next(step for step in plan.steps if step.name == "start").calls:
                roster, rank = call.args["roster"], call.args["rank"]
                counts = {"attempt": roster["attempt"], "restarts": roster["restarts"]}
                counts["world_size"] = roster.get("world_size", len(self.names))
                state = "idle" if rank < 0 else "running"
                self._change(
                    plan.job, call.node, state=state, rank=rank, started_unix_s=time.time(), **counts
                )
            self.state.write(StepRecord(run=name, incident=plan.incident, step="start", state="done"))
        self._held -= plan.nodes
        self.look()
        self.state.write(RunRecord(run=name, incident=plan.incident, state="done" if is_done else "aborted"))

    async def _wait(self, name: str, timeout_s: float) -> None:
        await asyncio.wait([self._running[name]], timeout=timeout_s)
