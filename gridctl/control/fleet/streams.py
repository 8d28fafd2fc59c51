"""Read the record stream of every reachable node."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

import msgspec

from gridagent.wire import StreamRecord
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents

#: Records per node to read again after a restart, to rebuild detection's state. What is already in the
#: journal is not journaled twice.
REREAD_RECORDS = 20_000

#: Yield to the event loop this often, so that a burst of records on a slow disk does not starve other tasks.
YIELD_S = 0.05

log = logging.getLogger("gridctl.control")


class NodeStreams:
    """Passes every record to `feed` once. `feed` may raise `Refused` if the journal cannot be written."""

    def __init__(self, agents: Agents, feed: Callable[[StreamRecord], None]) -> None:
        self._agents = agents
        self._feed = feed
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}  #: keyed by (node, url)
        self.seqs: dict[str, int] = {}  #: node -> seq of the last record received

    def sync(self, nodes: Mapping[str, Node]) -> None:
        """Resume the streams that ended, except those of unreachable nodes. Call periodically."""
        wanted = {(node.name, node.url): node for node in nodes.values()}
        for key in self._tasks.keys() - wanted.keys():
            self._tasks.pop(key).cancel()
            self.seqs.pop(key[0], None)
        for key, node in wanted.items():
            task = self._tasks.get(key)
            if node.reachable and node.status and (task is None or task.done()):
                after = self.seqs.get(node.name, max(0, node.status.stream_seq - REREAD_RECORDS))
                self._tasks[key] = asyncio.create_task(self._follow(*key, after))

    async def close(self) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    async def _follow(self, name: str, url: str, after: int) -> None:
        loop = asyncio.get_running_loop()
        yielded_s = loop.time()
        with contextlib.suppress(AgentError):
            async for record in self._agents.stream(url, after):
                if loop.time() - yielded_s > YIELD_S:
                    await asyncio.sleep(0)
                    yielded_s = loop.time()
                try:
                    # Trust the connection for the node's name, not the record.
                    self._feed(msgspec.structs.replace(record, node=name))
                except Refused as error:
                    log.warning("cannot journal a record from %s: %s", name, error)
                except Exception:
                    log.exception("cannot process a record from %s", name)
                self.seqs[name] = record.seq
