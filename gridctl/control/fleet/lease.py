"""The lease that lets one controller act. It is requested from all agents, and only while there is work."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping

from gridagent.wire import LeaseReply, LeaseRequest
from gridctl.errors import Refused
from gridctl.model.fleet import join_names
from gridctl.ports.agents import AgentError, AgentRefused, Agents

TTL_S = 15.0
TRIES = 3


class FleetLease:
    """A lease shared by named users: renewed while it has one, released after the last `drop`.

    `urls` returns the fleet's agents. `on_lost` is called with a code and a text when the lease is lost.
    """

    def __init__(
        self,
        agents: Agents,
        holder: str,
        urls: Callable[[], Mapping[str, str]],
        on_lost: Callable[[str, str], None],
    ) -> None:
        self._agents = agents
        self._urls = urls
        self._on_lost = on_lost
        self._users: set[str] = set()
        self._renewal: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._held_until_s = 0.0
        self.holder = holder
        self.fence = 0
        self.granted: list[str] = []
        self._denied: dict[str, str] = {}  #: node -> why it did not grant it

    @property
    def held(self) -> bool:
        return bool(self._users) and time.monotonic() < self._held_until_s

    async def take(self, user: str, highest_seen: int) -> None:
        """Hold the lease for `user`. `highest_seen` is the highest fence that any agent has reported.

        Raises:
            Refused: `fenced` while another controller holds the lease, `no-lease` without a majority,
                `forbidden` if the certificate lacks the role.
        """
        async with self._lock:
            if not self.held:
                await self._acquire(highest_seen)
            self._users.add(user)
            if self._renewal is None:
                self._renewal = asyncio.create_task(self._renew())

    def check_granted(self, nodes: Iterable[str]) -> None:
        """Raise `Refused` if one of `nodes` did not grant the lease, since it would reject all operations."""
        for node in sorted(nodes):
            if why := self._denied.get(node):
                raise Refused("no-lease", f"{node} did not grant the lease: {why}")

    async def drop(self, user: str) -> None:
        """Remove `user`, and release the lease if it was the last."""
        async with self._lock:
            self._users.discard(user)
            if self._users or self._renewal is None:
                return
            self._renewal.cancel()
            self._renewal = None
            self._held_until_s = 0.0
            await self._request_all(0.0)

    async def _acquire(self, highest_seen: int) -> None:
        self.fence = max(self.fence, highest_seen)
        replies: dict[str, LeaseReply | AgentError] = {}
        for _ in range(TRIES):
            self.fence += 1
            sent_s = time.monotonic()
            replies = await self._request_all(TTL_S)
            if self._tally(replies, sent_s):
                return
            seen = [reply.fence for reply in replies.values() if isinstance(reply, LeaseReply)]
            if max(seen, default=0) < self.fence:
                break
            self.fence = max(seen)
        await self._request_all(0.0)
        raise self._refusal(replies)

    def _tally(self, replies: Mapping[str, LeaseReply | AgentError], sent_s: float) -> bool:
        """Record the replies and return whether a majority of the whole fleet granted the lease."""
        self.granted = sorted(
            node for node, reply in replies.items() if isinstance(reply, LeaseReply) and reply.granted
        )
        self._denied = {node: _denial_reason(replies[node]) for node in replies.keys() - {*self.granted}}
        if 2 * len(self.granted) <= len(replies):
            return False
        self._held_until_s = sent_s + TTL_S
        return True

    def _refusal(self, replies: Mapping[str, LeaseReply | AgentError]) -> Refused:
        for node, reply in sorted(replies.items()):
            if isinstance(reply, AgentRefused) and reply.code == "forbidden":
                return Refused("forbidden", f"{node}: {reply.text}")
            if isinstance(reply, LeaseReply) and not reply.granted and reply.holder:
                return Refused(
                    "fenced",
                    f"{reply.holder} holds the lease on {node} (fence {reply.fence}) for another"
                    f" {reply.left_s:.0f} s, longer if it renews it: wait for its run to finish, or use that"
                    " controller",
                )
        silent = [node for node, reply in replies.items() if isinstance(reply, AgentError)]
        return Refused(
            "no-lease",
            f"{len(self.granted)} of {len(replies)} agents granted the lease, more than half are needed;"
            f" no answer from {join_names(silent) or 'none'}",
        )

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(TTL_S / 3)
            sent_s = time.monotonic()
            replies = await self._request_all(TTL_S)
            newer = [r for r in replies.values() if isinstance(r, LeaseReply) and r.fence > self.fence]
            if newer:
                self._lose(
                    "fenced",
                    f"{newer[0].holder or 'another controller'} took the lease with fence {newer[0].fence}",
                )
                return
            if not self._tally(replies, sent_s) and time.monotonic() > self._held_until_s:
                self._lose("no-lease", "the lease was not renewed in time by a majority of the agents")
                return

    def _lose(self, code: str, text: str) -> None:
        self._held_until_s = 0.0
        self._users.clear()
        self._renewal = None
        self._on_lost(code, text)

    async def _request_all(self, ttl_s: float) -> dict[str, LeaseReply | AgentError]:
        request = LeaseRequest(holder=self.holder, fence=self.fence, ttl_s=ttl_s)

        async def request_from(url: str) -> LeaseReply | AgentError:
            try:
                return await self._agents.lease(url, request)
            except AgentError as error:
                return error

        urls = self._urls()
        replies = await asyncio.gather(*(request_from(url) for url in urls.values()))
        return dict(zip(urls, replies, strict=True))


def _denial_reason(reply: LeaseReply | AgentError) -> str:
    """Return why an agent did not grant the lease."""
    if isinstance(reply, AgentError):
        return str(reply)
    if reply.holder:
        return f"{reply.holder} holds it with fence {reply.fence}"
    return f"it has seen a newer fence ({reply.fence}); try again in a moment"
