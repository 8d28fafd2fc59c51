"""Have other nodes probe a silent node: the controller's own failure to reach it proves nothing.

Results arrive in the probing nodes' streams as `probe` records. A healthy fleet sends no probes.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents

#: Agents send a heartbeat every second.
QUIET_S = 4.0
#: By then a decision was made or an operator notified; a dead machine is not probed for days.
GIVE_UP_S = 900.0
#: One more than detection needs.
WITNESSES = 3
#: Probe only the most recently silent nodes. More at once is an outage, in which no node is declared dead.
PROBED_MAX = 32


def witnesses_of(silent: Node, heard: Sequence[Node]) -> list[Node]:
    """Return the next nodes by name: one in the same rack (no uplink in between), then from other racks."""
    ring = sorted(heard, key=lambda node: (node.name < silent.name, node.name))
    near = [node for node in ring if node.rack == silent.rack]
    far = [node for node in ring if node.rack != silent.rack]
    return [*near[:1], *far, *near[1:]][:WITNESSES]


class PeerProbes:
    """`unheard_s` returns the seconds since a node's last record; infinity if it never sent one."""

    def __init__(self, agents: Agents, unheard_s: Callable[[str], float]) -> None:
        self._agents, self._unheard_s = agents, unheard_s
        self._asked: dict[tuple[str, str], asyncio.Task[None]] = {}

    def turn(self, nodes: Mapping[str, Node]) -> None:
        """Request another probe of every silent node, without waiting for results."""
        self._asked = {pair: task for pair, task in self._asked.items() if not task.done()}
        unheard_s = {name: self._unheard_s(name) for name in nodes}
        responsive = [node for name, node in nodes.items() if node.reachable and unheard_s[name] < QUIET_S]
        silent = [name for name in nodes if QUIET_S <= unheard_s[name] < GIVE_UP_S]
        for name in sorted(silent, key=unheard_s.__getitem__)[:PROBED_MAX]:
            for witness in witnesses_of(nodes[name], responsive):
                if (witness.name, name) not in self._asked:
                    self._asked[witness.name, name] = asyncio.create_task(self._ask(witness, nodes[name]))

    async def close(self) -> None:
        for task in self._asked.values():
            task.cancel()
        await asyncio.gather(*self._asked.values(), return_exceptions=True)

    async def _ask(self, witness: Node, silent: Node) -> None:
        with contextlib.suppress(AgentError):  # an unreachable witness counts neither way
            await self._agents.probe(witness.url, silent.name, silent.url)
