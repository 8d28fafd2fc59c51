"""Ask nodes whether exposures have ended. A status, a deadline or a finished run never closes one."""

import asyncio
import contextlib
import time
from collections.abc import Sequence

from gridagent.wire.exposure import Gone, Inquiry
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.guarded_agents import GuardedAgents
from gridctl.control.fleet.known import KnownFleet
from gridctl.errors import GridctlError
from gridctl.journal.state import JournalState
from gridctl.model.fleet import Node
from gridctl.model.records import ExposureRecord
from gridctl.model.security.exposure import KEY, PLAINTEXT, STORED, Exposure
from gridctl.ports.agents import AgentError

_ASKED_AT_ONCE = 32
#: The same question is repeated after a quarter of its age, and at least this often.
_PAUSE_S_MAX = 60.0


def close_exposures(state: JournalState, exposures: Sequence[Exposure], found: Sequence[Gone]) -> None:
    """Journal one node's confirmations, on the controller's clock. Raises `Refused`."""
    now_unix_s, confirmed = time.time(), {gone.holder: gone for gone in found}
    by_run: dict[tuple[str, str, str], list[dict[str, object]]] = {}
    for one in exposures:
        if gone := confirmed.get(one.holder):
            entry = {"holder": one.holder, "how": gone.how, "gone_unix_s": now_unix_s - max(0.0, gone.age_s)}
            by_run.setdefault((one.run, one.node, one.job), []).append(entry)
    for (run, node, job), entries in by_run.items():
        text = f"{node} confirms the end of an exposure of {run}: {entries[0]['how']}"
        state.write(ExposureRecord(state="closed", run=run, node=node, job=job, text=text, gone=entries))


class ExposureWatch:
    """One per controller."""

    def __init__(self, fleet: KnownFleet, agents: GuardedAgents) -> None:
        self._fleet, self._agents = fleet, agents
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._asked: dict[str, tuple[list[Exposure], float, float]] = {}  #: node -> what, since, next

    async def tick(self) -> None:
        fleet, now_s = self._fleet, time.monotonic()
        for name in [name for name, task in self._tasks.items() if task.done()]:
            self._tasks.pop(name).result()
        for name in () if fleet.read_only else fleet.state.exposures.by_node.keys() - self._tasks.keys():
            if len(self._tasks) >= _ASKED_AT_ONCE:
                return
            if not (node := fleet.nodes.get(name)) or not (wanted := self._possibly_over(node)):
                self._asked.pop(name, None)
                continue
            before, since_s, next_s = self._asked.get(name, ([], now_s, now_s))
            if wanted != before or now_s >= next_s:
                since_s = since_s if wanted == before else now_s
                self._asked[name] = wanted, since_s, now_s + min((now_s - since_s) / 4, _PAUSE_S_MAX)
                self._tasks[name] = asyncio.create_task(self._ask(node, wanted))

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _possibly_over(self, node: Node) -> list[Exposure]:
        if not (node.reachable and (status := node.status)):
            return []
        live = {rank.session for rank in status.ranks if rank.connected}
        live |= {spare.session for spare in status.spares if spare.connected}
        return [
            one
            for one, serial in self._fleet.state.exposures.by_node[node.name].items()
            if one.holds != STORED and one.holder not in live and serial in ("", status.serial)
        ]

    async def _ask(self, node: Node, wanted: list[Exposure]) -> None:
        sessions, offers = ([one.holder for one in wanted if one.holds == kind] for kind in (PLAINTEXT, KEY))
        with contextlib.suppress(AgentError, GridctlError):  # they stay open, also if the agent is older
            found = await self._agents.gone(node.url, Inquiry(sessions, offers))
            close_exposures(self._fleet.state, wanted, found)
