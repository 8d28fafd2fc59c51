"""Poll a job's nodes at once when a rank reports that it is blocked, instead of at the next regular poll."""

import asyncio
import contextlib
import time
from collections.abc import Callable

from gridagent.wire import StreamRecord
from gridctl.control.fleet.poller import POLL_S, Poll
from gridctl.errors import Refused
from gridctl.model.fleet import Node, jobs

#: The other ranks block within a forward or backward pass. Each reports it, unless it has died too.
_AGAIN_S = 0.1


class PollTimer:
    """Calls `changed` once the whole job is stalled."""

    def __init__(self, poll: Poll, changed: Callable[[], None]) -> None:
        self._poll, self._changed = poll, changed
        self._looking: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}

    def feed(self, record: StreamRecord) -> None:
        """Start or wake a poll if the record reports a blocked rank; ignore other records."""
        if record.kind != "session" or record.v.get("state") != "standing":
            return
        job = str(record.v.get("job"))
        if job not in self._looking:
            reported = asyncio.Event()
            self._looking[job] = (asyncio.create_task(self._look(job, reported)), reported)
        self._looking[job][1].set()

    async def close(self) -> None:
        tasks = [task for task, _ in self._looking.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _look(self, job: str, news: asyncio.Event) -> None:
        until_s = time.monotonic() + POLL_S
        try:
            while (names := self._awaited(job)) and time.monotonic() < until_s:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(news.wait(), _AGAIN_S)
                news.clear()
                await self._poll.look(names)
            if any((j.name, j.state) == (job, "standing") for j in jobs(self._poll.nodes.values())):
                with contextlib.suppress(Refused):  # a journal error; the next tick reports it
                    self._changed()
        finally:
            del self._looking[job]

    def _awaited(self, job: str) -> set[str]:
        return {node.name for node in self._poll.nodes.values() if _trains(node, job)}


def _trains(node: Node, job: str) -> bool:
    ranks = node.status.ranks if node.status and node.reachable else []
    return any((rank.job, rank.state, rank.connected) == (job, "training", True) for rank in ranks)
