"""Other nodes look after one that has fallen silent: that this controller does not hear it proves nothing.

What they find comes back in their own streams, as `probe` records. A fleet that is well probes nothing.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents

#: Agents beat every second.
QUIET_S = 4.0
#: By then it was decided on, or a person was told: nobody probes a dead machine for days.
GIVE_UP_S = 900.0
#: One more than detection needs.
WITNESSES = 3
#: The last to have fallen silent. More than these at once are an outage, in which nobody is given up.
PROBED_MAX = 32


def witnesses_of(silent: Node, heard: Sequence[Node]) -> list[Node]:
    """Its next neighbours by name: one of its own rack, which no uplink cuts off from it, then of others."""
    ring = sorted(heard, key=lambda node: (node.name < silent.name, node.name))
    near = [node for node in ring if node.rack == silent.rack]
    far = [node for node in ring if node.rack != silent.rack]
    return [*near[:1], *far, *near[1:]][:WITNESSES]


class PeerProbes:
    """`unheard_s`: for how long nothing was heard of a node; infinite for one that never spoke."""

    def __init__(self, agents: Agents, unheard_s: Callable[[str], float]) -> None:
        self._agents, self._unheard_s = agents, unheard_s
        self._asked: dict[tuple[str, str], asyncio.Task[None]] = {}

    def turn(self, nodes: Mapping[str, Node]) -> None:
        """Asks for one more probe of every silent node, and waits for none."""
        self._asked = {pair: task for pair, task in self._asked.items() if not task.done()}
        unheard_s = {name: self._unheard_s(name) for name in nodes}
        heard = [node for name, node in nodes.items() if node.reachable and unheard_s[name] < QUIET_S]
        silent = [name for name in nodes if QUIET_S <= unheard_s[name] < GIVE_UP_S]
        for name in sorted(silent, key=unheard_s.__getitem__)[:PROBED_MAX]:
            for witness in witnesses_of(nodes[name], heard):
                if (witness.name, name) not in self._asked:
                    self._asked[witness.name, name] = asyncio.create_task(self._ask(witness, nodes[name]))

    async def close(self) -> None:
        for task in self._asked.values():
            task.cancel()
        await asyncio.gather(*self._asked.values(), return_exceptions=True)

    async def _ask(self, witness: Node, silent: Node) -> None:
        with contextlib.suppress(AgentError):  # then it is no witness, neither for nor against
            await self._agents.probe(witness.url, silent.name, silent.url)
