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
_RETRY_S = 0.1


class PollTimer:
    """Calls `changed` once the whole job is stalled."""

    def __init__(self, poll: Poll, changed: Callable[[], None]) -> None:
        self._poll, self._changed = poll, changed
        self._polls: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}

    def feed(self, record: StreamRecord) -> None:
        """Start or wake a poll if the record reports a blocked rank; ignore other records."""
        if record.kind != "session" or record.v.get("state") != "standing":
            return
        job = str(record.v.get("job"))
        if job not in self._polls:
            reported = asyncio.Event()
            self._polls[job] = (asyncio.create_task(self._poll_until_stalled(job, reported)), reported)
        self._polls[job][1].set()

    async def close(self) -> None:
        tasks = [task for task, _ in self._polls.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _poll_until_stalled(self, job: str, reported: asyncio.Event) -> None:
        until_s = time.monotonic() + POLL_S
        try:
            while (names := self._nodes_still_training(job)) and time.monotonic() < until_s:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(reported.wait(), _RETRY_S)
                reported.clear()
                await self._poll.poll_now(names)
            if any((j.name, j.state) == (job, "standing") for j in jobs(self._poll.nodes.values())):
                with contextlib.suppress(Refused):  # a journal error; the next tick reports it
                    self._changed()
        finally:
            del self._polls[job]

    def _nodes_still_training(self, job: str) -> set[str]:
        return {node.name for node in self._poll.nodes.values() if _trains(node, job)}


def _trains(node: Node, job: str) -> bool:
    ranks = node.status.ranks if node.status and node.reachable else []
    return any((rank.job, rank.state, rank.connected) == (job, "training", True) for rank in ranks)
