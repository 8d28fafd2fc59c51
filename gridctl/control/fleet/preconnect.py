"""Connect in advance the nodes that would exchange state when a hot standby takes over.

This only saves time: an agent that was not introduced to a peer connects on demand.
"""

import asyncio
import contextlib
from collections.abc import Mapping

from gridagent.job.ports import Clock
from gridagent.wire import INTRODUCED_S
from gridctl.common.tasks import cancel_all
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents
from gridctl.runbook.standby import callees

#: Frequent enough to survive one lost introduction.
RESEND_S = INTRODUCED_S / 3


class Preconnector:
    """Sends agents the peers to connect to. Sends nothing in a fleet without standbys."""

    def __init__(self, agents: Agents, clock: Clock) -> None:
        self._clock = clock
        self._agents = agents
        self._sent: dict[str, tuple[dict[str, str], float]] = {}  #: node -> peers sent, and when
        self._tasks: set[asyncio.Task[None]] = set()

    def tick(self, nodes: Mapping[str, Node]) -> None:
        """Send each node its peers if they changed or were last sent `RESEND_S` ago. Does not wait."""
        now_s, before, self._sent = self._clock.monotonic_s(), self._sent, {}
        for name, others in callees(nodes).items():
            urls = {other: nodes[other].url for other in others if nodes[other].reachable}
            if name in before and before[name][0] == urls and now_s - before[name][1] < RESEND_S:
                self._sent[name] = before[name]
            elif nodes[name].reachable:
                self._sent[name] = (urls, now_s)
                self._tasks.add(task := asyncio.create_task(self._introduce(nodes[name], urls)))
                task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        await cancel_all(*self._tasks)

    async def _introduce(self, node: Node, urls: dict[str, str]) -> None:
        with contextlib.suppress(AgentError):
            await self._agents.introduce(node.url, urls)
