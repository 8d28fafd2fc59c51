"""Nodes that would have to meet when a standby takes over are connected before anybody has died.

This saves time and nothing else: an agent that was not introduced connects when it has to.
"""

import asyncio
import contextlib
import time
from collections.abc import Mapping

from gridagent.wire import INTRODUCED_S
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents
from gridctl.runbook.standby import callees

#: An introduction may be lost once.
AGAIN_S = INTRODUCED_S / 3


class Preconnector:
    """A fleet without standbys is told nothing."""

    def __init__(self, agents: Agents) -> None:
        self._agents = agents
        self._told: dict[str, tuple[dict[str, str], float]] = {}  #: node -> of whom, and when
        self._asking: set[asyncio.Task[None]] = set()

    def turn(self, nodes: Mapping[str, Node]) -> None:
        """Tells those that have other callees than before, or were told long ago. Waits for none."""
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
