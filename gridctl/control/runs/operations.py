"""Run agent operations outside the steps of a run."""

import asyncio
import secrets
from collections.abc import Iterable
from typing import Any

from gridagent.wire import OpRequest, plain
from gridagent.wire.preemption import Preempt
from gridctl.control.fleet.state import FleetState
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Rank
from gridctl.model.plans import Call
from gridctl.ports.agents import AgentRefused, AgentUnreachable
from gridctl.runbook.engine.calls import to_node
from gridctl.runbook.engine.scope import Scope

_DEADLINE_S = 10.0


async def operate(fleet: FleetState, call: Call, who: str, run: str = "", name: str = "") -> Any:
    """Run one operation and return its value. Raises `Refused`; `step-failed` if it ran and failed."""
    name = name or f"c-{secrets.token_hex(8)}"
    request = OpRequest(
        name,
        run or name,
        fleet.lease.fence_on(call.node),
        fleet.lease.holder,
        who,
        call.kind,
        call.job,
        call.args,
        call.deadline_s,
    )
    try:
        status = await fleet.agents.operate(call.url, request)
    except AgentRefused as error:
        raise Refused(error.code, f"{call.node}: {error.text}") from None
    except AgentUnreachable as error:
        raise Refused("node-unreachable", f"{call.node}: {error}") from None
    if status.state != "done":
        raise Refused("step-failed", f"{call.node}: {status.error or status.state}")
    return status.value


async def operate_all(fleet: FleetState, calls: list[Call], who: str, run: str = "") -> list[Any]:
    """Run operations concurrently. The first failure is raised after all have ended."""
    values = await asyncio.gather(*(operate(fleet, call, who, run) for call in calls), return_exceptions=True)
    for value in values:
        if isinstance(value, BaseException):
            raise value
    return values


async def operate_with_lease(fleet: FleetState, call: Call, who: str, name: str = "") -> Any:
    """Like `operate`, under the lease. Reusing a `name` returns the earlier result without rerunning."""
    user = f"o-{secrets.token_hex(8)}"
    await fleet.take_lease(user, Scope.of_nodes([call.node]))
    try:
        return await operate(fleet, call, who, name=name or user)
    finally:
        await fleet.lease.drop(user)


async def preempt(fleet: FleetState, ranks: Iterable[Rank], order: Preempt) -> list[str]:
    """Return the errors of the ranks that have not followed it. Raises `Refused` if nothing may be sent."""

    async def send(rank: Rank) -> str:
        args = {**plain(order), "session": rank.session}
        deadline_s = _DEADLINE_S + order.wait_s * (order.action == "save")
        try:
            await operate(
                fleet, to_node(fleet.nodes[rank.node], "job.preempt", rank.job, args, deadline_s), POLICY
            )
        except Refused as error:
            return error.text
        return ""

    able = [rank for rank in ranks if rank.protection.stops]
    if able:
        fleet.check_may_start(able[0].job)
    return list(filter(None, await asyncio.gather(*map(send, able))))
