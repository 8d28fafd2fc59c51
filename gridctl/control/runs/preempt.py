"""Send the ranks of a job the command `job.preempt`."""

import asyncio
from collections.abc import Iterable

from gridagent.wire import plain
from gridagent.wire.preemption import Preempt
from gridctl.control.fleet.state import FleetState
from gridctl.control.runs.operations import operate
from gridctl.errors import Refused
from gridctl.journal.state import POLICY
from gridctl.model.fleet import Rank
from gridctl.runbook.engine.calls import to_node

_DEADLINE_S = 10.0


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
