"""Have other nodes probe a silent node: the controller's own failure to reach it proves nothing.

Results arrive in the probing nodes' streams as `probe` records. A healthy fleet sends no probes.
"""

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from gridctl.common.tasks import cancel_all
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


def witnesses_of(silent: Node, responsive: Sequence[Node]) -> list[Node]:
    """Return the next nodes by name: one in the same rack (no uplink in between), then from other racks."""
    ring = sorted(responsive, key=lambda node: (node.name < silent.name, node.name))
    near = [node for node in ring if node.rack == silent.rack]
    far = [node for node in ring if node.rack != silent.rack]
    return [*near[:1], *far, *near[1:]][:WITNESSES]


class PeerProbes:
    """`silence_s` returns the seconds since a node's last record; infinity if it never sent one."""

    def __init__(self, agents: Agents, silence_s: Callable[[str], float]) -> None:
        self._agents, self._silence_s = agents, silence_s
        self._probes: dict[tuple[str, str], asyncio.Task[None]] = {}

    def tick(self, nodes: Mapping[str, Node]) -> None:
        """Request another probe of every silent node, without waiting for results."""
        self._probes = {pair: task for pair, task in self._probes.items() if not task.done()}
        silence_s = {name: self._silence_s(name) for name in nodes}
        responsive = [node for name, node in nodes.items() if node.reachable and silence_s[name] < QUIET_S]
        silent = [name for name in nodes if QUIET_S <= silence_s[name] < GIVE_UP_S]
        for name in sorted(silent, key=silence_s.__getitem__)[:PROBED_MAX]:
            for witness in witnesses_of(nodes[name], responsive):
                if (witness.name, name) not in self._probes:
                    self._probes[witness.name, name] = asyncio.create_task(self._probe(witness, nodes[name]))

    async def close(self) -> None:
        await cancel_all(*self._probes.values())

    async def _probe(self, witness: Node, silent: Node) -> None:
        with contextlib.suppress(AgentError):  # an unreachable witness counts neither way
            await self._agents.probe(witness.url, silent.name, silent.url)
