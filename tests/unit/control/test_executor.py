"""A run's calls and its watch: lost replies, what a timeout reports, and delays of the controller."""

import asyncio
import threading
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.wire import LaunchSpec, OpStatus, StreamRecord
from gridctl.control.fleet.polling.step_cache import StepLog
from gridctl.control.runs.executor import Driver
from gridctl.journal.proofs import ProofRecords
from gridctl.model.fleet import Node
from gridctl.model.plans import Plan
from gridctl.model.policy import Policy
from gridctl.model.records import RecordData
from gridctl.ports.agents import AgentTimeout
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.engine.events import Started
from gridctl.runbook.engine.references import launch_reference
from support.samples.runbook_world import JOB, NOW, FakeFleet, fleet, plan_for, rank

STEPS = Policy().watch_steps


class Busy(StepLog):
    """A step of another job comes as the watch begins."""

    woken = False

    async def changed(self) -> None:
        if self.woken:
            await super().changed()
        self.woken = True


def watched_for(bound_s: float) -> Plan:
    plan = plan_for(fleet())
    steps = [msgspec.structs.replace(s, deadline_s=bound_s) if s.watch_steps else s for s in plan.steps]
    return msgspec.structs.replace(plan, steps=steps)


def up_to_the_watch(plan: Plan) -> FakeFleet:
    """Return a fake fleet whose journal ends just after the ranks have moved."""
    world = FakeFleet(plan)
    world.drive(Started("ann"))
    watch = next(
        index for index, (_, data) in enumerate(world.journal) if data.get("step") == "watch"
    )  # its start
    del world.journal[watch:]
    world.released = False
    return world


def step(number: int, index: int) -> StreamRecord:
    v = {"job": JOB, "rank": number, "epoch": 1, "step": index, "loss": 2.0, "step_s": 0.1, "grad_norm": 1.0}
    return StreamRecord(seq=index + 1, boot="b", t_unix_s=NOW, node="n", kind="progress", v=v)


def driven(plan: Plan, log: StepLog, poll: Callable[[], Mapping[str, Node]]) -> list[dict[str, Any]]:
    """The records of a watch, up to the first step after it."""
    records: list[dict[str, Any]] = []
    before = up_to_the_watch(plan)

    async def poll_now(names: set[str]) -> Mapping[str, Node]:
        return poll()

    async def drive() -> None:
        stopped = asyncio.Event()

        def write(record: RecordData) -> None:
            records.append(record.stored())
            if record.state in ("done", "held"):
                stopped.set()

        runs = {"r1": ("p1", before.progress())}
        ledger = SimpleNamespace(runs=runs, write=write, advancing={}, proofs=ProofRecords({}))
        lease = SimpleNamespace(fence_on=lambda _: 1, holder="h")
        world: Any = SimpleNamespace(
            clock=SYSTEM_CLOCK,
            state=ledger,
            lease=lease,
            steps=log,
            policy=Policy(),
            poll=SimpleNamespace(poll_now=poll_now),
            agents=None,
            nodes=fleet(),
        )
        task = asyncio.create_task(Driver(world, "r1", plan, "ann").drive(Started("ann")))
        task.add_done_callback(lambda _: stopped.set())
        await stopped.wait()
        if task.done():
            task.result()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(drive())
    return records


def test_a_watch_timeout_names_the_ranks_and_what_their_agents_report() -> None:
    plan, log = watched_for(1.5), Busy()
    for number in (0, 1):
        for index in range(60, 60 + (STEPS if number == 0 else 2)):
            log.feed(step(number, index))
    n4 = {"spares": [], "ranks": [rank(1, session="spare", epoch=1, step=240)]}
    records = driven(plan, log, lambda: fleet(n4=n4, n3={"ranks": []}))
    failed = next(data for data in records if data.get("state") == "failed")
    assert failed["code"] == "rank-silent"
    assert failed["text"] == (
        f"step watch: timed out after 1.5 s: rank 1 on n4: received 2 of {STEPS} steps,"
        f" its agent reports training, generation 1, step 240;"
        f" rank 2 on n3: received 0 of {STEPS} steps, its agent reports nothing about it"
    )
    assert records[-1]["state"] == "held"


def test_a_watch_waits_past_its_deadline_while_all_ranks_evaluate() -> None:
    plan, log = watched_for(2.5), Busy()
    due: list[asyncio.TimerHandle] = []

    def poll() -> Mapping[str, Node]:
        for number in () if due else range(3):
            for index in range(60, 60 + STEPS):
                due.append(asyncio.get_running_loop().call_later(4.0, log.feed, step(number, index)))
        return fleet(n4={"spares": [], "ranks": [rank(1, session="spare", epoch=1)]})

    states = [data["state"] for data in driven(plan, log, poll) if data.get("step") == "watch"]
    assert states == ["started", "done"]


def test_a_controller_paused_past_the_deadline_first_reads_pending_steps() -> None:
    plan, log = watched_for(0.2), Busy()
    slept: list[bool] = []

    def poll() -> Mapping[str, Node]:
        if not slept:
            slept.append(True)
            threading.Event().wait(1.5)  # blocks the process, like a stalled disk, a stopped machine
            for number in range(3):
                for index in range(60, 60 + STEPS):
                    asyncio.get_running_loop().call_later(0.05, log.feed, step(number, index))
        return fleet()

    records = driven(plan, log, poll)
    assert [(data["step"], data["state"]) for data in records if "step" in data][:2] == [
        ("watch", "started"),
        ("watch", "done"),
    ]


@pytest.mark.parametrize(("timeouts", "code"), [(1, ""), (2, "node-unreachable")])
def test_one_lost_reply_with_a_ranks_command_fails_no_call(timeouts, code):
    spec = LaunchSpec(job=JOB, rank=1, world_size=3, argv=["train"], cwd="/", env={})
    done = OpStatus(id="op", kind="handover.specialise", run="r1", state="done", t_unix_s=NOW)
    world = SimpleNamespace(
        clock=SYSTEM_CLOCK,
        state=SimpleNamespace(runs={}, reasons={}),
        lease=SimpleNamespace(fence_on=lambda _: 1, holder="h"),
        agents=SimpleNamespace(launch=AsyncMock(side_effect=[*[AgentTimeout("timed out")] * timeouts, spec])),
        ops=SimpleNamespace(operate=AsyncMock(return_value=done)),
    )
    call = to_node(fleet()["n4"], done.kind, JOB, {"launch": launch_reference("n2", spec)})
    ended = asyncio.run(Driver(world, "r1", plan_for(fleet()), "ann")._send("op", call))
    assert (ended.ok, ended.code) == (not code, code)
