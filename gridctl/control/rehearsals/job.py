"""The job of one trial: start its processes, let them train up to a step, and read what they computed."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from gridagent.wire.quorum import QUORUM_STEPS
from gridagent.wire.rehearsal import NO_STEP, Order, Pace, Trace
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.operations import Operations
from gridctl.errors import GridctlError, Refused
from gridctl.model.fleet import Job, Node, Rank, jobs, spares
from gridctl.model.plans import Call
from gridctl.model.recovery.rehearsals import ENDED_EARLY, Rehearsal
from gridctl.runbook.rehearsal import NO_QUORUM, call, start_orders
from gridctl.runbook.swap.selection import status_of

POLL_S = 0.25


class Stopped(GridctlError):
    """The rehearsal cannot go on, for a reason that says nothing about handovers."""


class RehearsedJob:
    """Its methods raise `Stopped`, or `Refused` if the trial fails. The caller sets the deadline."""

    def __init__(self, fleet: KnownFleet, ops: Operations, rehearsal: Rehearsal, trial: str) -> None:
        self._fleet, self._ops, self._rehearsal, self._trial = fleet, ops, rehearsal, trial
        self.name = f"{rehearsal.id}.{trial}"
        self.traces: list[tuple[str, Trace]] = []  #: each with its node
        self.may_exit: set[tuple[str, int]] = set()  #: (node, pid) of the processes that the trial ends
        self.cordon_reason = ""
        self.wait_at = 0
        self.waits_for = "the nodes"

    @property
    def nodes(self) -> list[Node]:
        return [self._fleet.nodes[name] for name in self._rehearsal.nodes]

    @property
    def status(self) -> Job | None:
        return next((job for job in jobs(self.nodes) if job.name == self.name), None)

    @property
    def ranks(self) -> list[Rank]:
        return job.ranks if (job := self.status) else []

    async def clear(self) -> tuple[str, int]:
        """End the nodes' processes, and return a free address for the next ones' rendezvous."""
        host, port = (await self._on_nodes("clear", Order(self._rehearsal.id)))[0]
        return host, port

    async def start(self, wait_at: int, *, resume: bool = False) -> None:
        """Replace the nodes' processes with this job's, and wait until all have reported."""
        master = await self.clear()
        await self.allow(wait_at)
        orders = start_orders(self._rehearsal, self._trial, master, resume=resume)
        await self.operate([call(self._fleet.nodes[name], "start", order) for name, order in orders.items()])
        await self.in_state("resuming" if resume else "training", "every rank to create its Session")
        count = sum(order.count for order in orders.values() if order.node_rank < 0)
        await self.until("the spares to park", lambda: len(spares(self.nodes[-1:])) >= count)

    async def allow(self, step: int, names: Iterable[str] = ()) -> None:
        """Let the ranks, or those on some nodes, train until they have done `step` steps."""
        self.wait_at, rehearsal = step, self._rehearsal
        await self._on_nodes("pace", Pace(rehearsal.id, rehearsal.steps, step, self.cordon_reason), names)

    def is_waiting(self) -> bool:
        """Return whether all ranks have done the steps that they may."""
        return all(rank.step >= self.wait_at for rank in self.ranks)

    async def finish(self) -> None:
        """Train to the last step, and read the traces."""

        def finished() -> bool:
            reports = filter(None, (status_of(node).rehearsal for node in self.nodes))
            return sum(report.finished for report in reports) >= self._rehearsal.world_size

        await self.allow(self._rehearsal.steps)
        await self.until(f"step {self._rehearsal.steps}", finished)
        await self.read()

    async def read(self) -> None:
        """Add the traces of the present processes to `traces`."""
        values = await self._on_nodes("read", Order(self._rehearsal.id))
        for name, value in zip(self._rehearsal.nodes, values, strict=True):
            self.traces += [(name, trace) for trace in msgspec.convert(value, list[Trace])]

    async def in_state(self, state: str, what: str) -> None:
        """Wait until the job is in a state."""
        await self.until(what, lambda: (job := self.status) is not None and job.state == state)

    async def until(self, what: str, ready: Callable[[], bool]) -> None:
        """Poll the nodes until `ready()`."""
        self.waits_for = what
        while True:
            await self.poll()
            for node in self.nodes:
                await self._check_processes(node)
            if ready():
                return
            await asyncio.sleep(POLL_S)

    async def poll(self) -> None:
        """Poll the nodes, and raise `Stopped` if the rehearsal has lost one."""
        polled = await self._fleet.poll.poll_now(set(self._rehearsal.nodes))
        for name in self._rehearsal.nodes:
            if (node := polled.get(name)) is None or not node.reachable or not (status := node.status):
                raise Stopped(f"{name} does not answer: its state is unknown")
            if not status.rehearsal or status.rehearsal.id != self._rehearsal.id:
                raise Stopped(f"{name} has left: a job or spare started there, or its agent restarted")
            if {"fleet", self.name}.intersection(status.frozen) or status.quarantined:
                raise Stopped(f"{name} was {'quarantined' if status.quarantined else 'frozen'}")
            if why := self._fleet.scheduling.why_busy(name):
                raise Stopped(why)
        if why := self._fleet.read_only:
            raise Stopped(f"this controller cannot make changes: {why}")

    async def _check_processes(self, node: Node) -> None:
        if any(rank.job == self.name and rank.protection.quorum for rank in status_of(node).ranks):
            raise Refused(QUORUM_STEPS, NO_QUORUM)
        report = status_of(node).rehearsal
        for pid, text in report.exits.items() if report else ():
            if (node.name, pid) not in self.may_exit:
                how, newline, output = text.partition("\n")
                if how.endswith(" 0"):
                    await self.read()
                    done = max((len(trace.steps) for _, trace in self.traces), default=0)
                    short = f"the script must train {self._rehearsal.steps} steps, {ENDED_EARLY} {done}"
                    how += f"; {short}" if done else f"; {NO_STEP}: the script needs one, or --framework"
                raise Refused("step-failed", f"on {node.name}, {how}{newline}{output}")

    async def operate(self, calls: list[Call]) -> None:
        """Make calls under the lease. It is not kept: another controller may have a real job to recover."""
        async with self._ops.leased(self.name, (call.node for call in calls)):
            await self._ops.run_all(calls, self._rehearsal.who, self._rehearsal.id)

    async def _on_nodes(self, verb: str, order: Order, names: Iterable[str] = ()) -> list[Any]:
        calls = [call(self._fleet.nodes[name], verb, order) for name in names or self._rehearsal.nodes]
        return await self._ops.run_all(calls, self._rehearsal.who, self._rehearsal.id)
