"""Run agent operations outside the steps of a run."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any

from gridagent.wire import OpRequest, OpStatus, plain
from gridagent.wire.preemption import Preempt
from gridctl.control.fleet.checks import Checks
from gridctl.control.fleet.lease import FleetLease
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.role import Role
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Rank
from gridctl.model.plans import Call
from gridctl.ports.agents import AgentRefused, Agents, AgentUnreachable
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.engine.scope import Scope

_DEADLINE_S = 10.0


class Operations:
    """Each carries this controller's fence."""

    def __init__(
        self,
        agents: Agents,
        lease: FleetLease,
        poll: Poll,
        role: Role,
        checks: Checks,
        new_id: Callable[[str, int], str],
        has_ended: Callable[[str], bool],
    ) -> None:
        self.new_id = new_id  #: as in `JournalState`
        self._has_ended = has_ended  #: of a run
        self._agents, self._lease, self._poll, self._role, self.checks = agents, lease, poll, role, checks

    async def take_lease(self, user: str, scope: Scope | None = None) -> None:
        """Hold the lease on `scope`, or else the fleet, for `user` until `lease.drop`. Raises `Refused`."""
        highest = max((node.status.fence for node in self._poll.nodes.values() if node.status), default=0)
        await self._lease.take(user, max(highest, self._role.fence_min), scope)

    @contextlib.asynccontextmanager
    async def leased(self, user: str, nodes: Iterable[str]) -> AsyncIterator[None]:
        """Hold the lease on these nodes during a block. Raises `Refused`."""
        await self.take_lease(user, Scope.of_nodes(nodes))
        try:
            yield
        finally:
            await self._lease.drop(user)

    async def run(self, call: Call, who: str, run: str = "", name: str = "") -> Any:
        """Run one operation and return its value. Raises `Refused`; `step-failed` if it ran and failed."""
        name = name or self.new_id("c", 8)
        request = OpRequest(
            name,
            run or name,
            self._lease.fence_on(call.node),
            self._lease.holder,
            who,
            call.kind,
            call.job,
            call.args,
            call.deadline_s,
        )
        try:
            status = await self.operate(call.url, request)
        except AgentRefused as error:
            raise Refused(error.code, f"{call.node}: {error.text}", held_by=error.held_by) from error
        except AgentUnreachable as error:
            raise Refused("node-unreachable", f"{call.node}: {error}") from error
        if status.state != "done":
            raise Refused("step-failed", f"{call.node}: {status.error or status.state}")
        return status.value

    async def operate(self, url: str, request: OpRequest) -> OpStatus:
        """Like `Agents.operate`. A run that has ended while the node was away first loses its hold on it."""
        try:
            return await self._agents.operate(url, request)
        except AgentRefused as error:
            if not self._has_ended(error.held_by):
                raise
            end = OpRequest(
                self.new_id("c", 8), error.held_by, request.fence, request.holder, POLICY, "run.end"
            )
        await self._agents.operate(url, end)
        return await self._agents.operate(url, request)

    async def run_all(self, calls: list[Call], who: str, run: str = "") -> list[Any]:
        """Run operations concurrently. The first failure is raised after all have ended."""
        values = await asyncio.gather(*(self.run(call, who, run) for call in calls), return_exceptions=True)
        for value in values:
            if isinstance(value, BaseException):
                raise value
        return values

    async def run_leased(self, call: Call, who: str, name: str = "") -> Any:
        """Like `run`, under the lease. Reusing a `name` only returns the earlier result."""
        user = self.new_id("o", 8)
        async with self.leased(user, [call.node]):
            return await self.run(call, who, name=name or user)

    async def query(self, url: str, kind: str, args: dict[str, Any], deadline_s: float) -> OpStatus:
        """Run a read-only operation."""
        name = self.new_id("look", 8)
        request = OpRequest(
            id=name,
            run=name,
            fence=self._lease.fence,
            holder=self._lease.holder,
            who="planner",
            kind=kind,
            args=args,
            deadline_s=deadline_s,
        )
        return await self._agents.operate(url, request)

    async def preempt(self, ranks: Iterable[Rank], order: Preempt) -> list[str]:
        """Send `job.preempt`, and return the ranks' errors. Raises `Refused` if nothing may be sent."""

        async def send(rank: Rank) -> str:
            args = {**plain(order), "session": rank.session}
            deadline_s = _DEADLINE_S
            if order.action == "save":
                deadline_s += order.wait_s
            try:
                await self.run(
                    to_node(self._poll.nodes[rank.node], "job.preempt", rank.job, args, deadline_s), POLICY
                )
            except Refused as error:
                return error.text
            return ""

        able = [rank for rank in ranks if rank.protection.stops]
        if able:
            self.checks.may_start(able[0].job)
        return list(filter(None, await asyncio.gather(*map(send, able))))
