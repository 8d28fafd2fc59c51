"""Connect in advance the nodes that would exchange state when a hot standby takes over.

This only saves time: an agent that was not introduced to a peer connects on demand.
"""

import asyncio
import contextlib
import time
from collections.abc import Mapping

from gridagent.wire import INTRODUCED_S
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents
from gridctl.runbook.standby import callees

#: Frequent enough to survive one lost introduction.
AGAIN_S = INTRODUCED_S / 3


class Preconnector:
    """Sends agents the peers to connect to. Sends nothing in a fleet without standbys."""

    def __init__(self, agents: Agents) -> None:
        self._agents = agents
        self._told: dict[str, tuple[dict[str, str], float]] = {}  #: node -> peers sent, and when
        self._asking: set[asyncio.Task[None]] = set()

    def turn(self, nodes: Mapping[str, Node]) -> None:
        """Send each node its peers if they changed or were last sent `AGAIN_S` ago. Does not wait."""
        now_s, before, self._told = time.monotonic(), self._told, {}
        for name, others in callees(nodes).items():
            urls = {other: nodes[other].url for other in others if nodes[other].reachable}
            if name in before and before[name][0] == urls and now_s - before[name][1] < AGAIN_S:
                self._told[name] = before[name]
            elif nodes[name].reachable:
                self._told[name] = (urls, now_s)
                self._asking.add(task := asyncio.create_task(self._tell(nodes[name], urls)))
                task.add_done_callback(self._asking.discard)

    async def close(self) -> None:
        for task in self._asking:
            task.cancel()
        await asyncio.gather(*self._asking, return_exceptions=True)

    async def _tell(self, node: Node, urls: dict[str, str]) -> None:
        with contextlib.suppress(AgentError):
            await self._agents.introduce(node.url, urls)
