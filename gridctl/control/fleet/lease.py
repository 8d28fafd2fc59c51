"""The lease that lets one controller act on a node or a job. It is held only while there is work.

Only the nodes involved are asked. Each agent refuses the operations of all but its holder, which protects
the node. A job also needs more than half of its own nodes, so that two controllers cannot each take a side
of a partition. Only if too few of them answer, as with one dead node of two, the fleet's majority decides.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass

from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.job.ports import Clock
from gridagent.wire import LeaseReply, LeaseRequest
from gridctl.errors import Refused
from gridctl.model.fleet import join_names
from gridctl.ports.agents import AgentError, AgentRefused, Agents, AgentUnreachable
from gridctl.runbook.engine.scope import Scope

TTL_S = 15.0
TRIES = 3


@dataclass
class _Ask:
    """The lease on one node. Its fence stays while the node is in use: calls in flight carry it."""

    clock: Clock
    url: str
    fence: int
    reply: LeaseReply | AgentError | None = None
    until_s: float = 0.0

    @property
    def granted(self) -> bool:
        return self.clock.monotonic_s() < self.until_s

    @property
    def denial(self) -> LeaseReply | None:
        return self.reply if isinstance(self.reply, LeaseReply) and not self.reply.granted else None


class FleetLease:
    """Leases shared by named users: renewed on a node while it has one, released after its last `drop`.

    `urls` returns the fleet's agents. `on_lost` is called with a code and a text when all leases are lost.
    """

    def __init__(
        self,
        agents: Agents,
        holder: str,
        urls: Callable[[], Mapping[str, str]],
        on_lost: Callable[[str, str], None],
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        self._agents = agents
        self._urls = urls
        self._on_lost = on_lost
        self._users: dict[str, Scope] = {}
        self._asks: dict[str, _Ask] = {}
        self._renewal: asyncio.Task[None] | None = None
        self._lock = asyncio.Lock()
        self._taking: set[str] = set()  #: the nodes of the `take` in progress
        self._forgotten = 0  #: how often `forget` was called
        self.holder = holder
        self.fence = 0  #: the highest that was asked for
        #: Called before each new fence is asked for. Raises `Refused` if this controller no longer leads.
        self.confirm: Callable[[], None] = lambda: None
        #: Returns the nodes that need not vote, because an election has already decided without them.
        self.lost_nodes: Callable[[], set[str]] = set
        #: Returns how long to wait for the agent at a URL; None: as long as for any call.
        self.patience_s: Callable[[str], float | None] = lambda _: None
        #: Called with a code, a text and the user, when one loses its lease and others keep theirs.
        self.on_user_lost: Callable[[str, str, str], None] = lambda *_: None

    @property
    def held(self) -> bool:
        return bool(self._users) and any(ask.granted for ask in self._asks.values())

    @property
    def granted(self) -> list[str]:
        return sorted(self._granting(self._asks))

    def fence_on(self, node: str) -> int:
        """Return the fence for an operation on this node."""
        return self._asks[node].fence if node in self._asks else self.fence

    async def take(self, user: str, highest_seen: int, scope: Scope | None = None) -> None:
        """Hold the lease on `scope` for `user`; without one, on the whole fleet.

        `highest_seen` is the highest fence that any agent has reported.

        Raises:
            Refused: `fenced` while another controller holds one of the nodes, `no-lease` without a majority,
                `forbidden` if the certificate lacks the role.
        """
        scope, forgotten = scope or Scope.of_job(self._urls()), self._forgotten
        async with self._lock:
            self.fence = max(self.fence, highest_seen)
            sent_s, self._taking = self._clock.monotonic_s(), set(scope.nodes)
            try:
                await self._acquire(scope.nodes, forgotten)
                self._check_uncontested(scope.nodes)
                if not self._has_quorum(scope):
                    silent = scope.nodes - self._granting(scope.nodes)
                    await self._acquire(self._urls().keys() - silent, forgotten)
                if not self._has_quorum(scope):
                    raise self._no_majority(self._urls(), "agents")
            except Refused:
                await self._release_unused()
                raise
            finally:
                self._taking = set()
            before = self._users.get(user, scope)
            self._users[user] = Scope(before.nodes | scope.nodes, before.voters | scope.voters)
            if self._renewal is None:
                self._renewal = asyncio.create_task(self._renew(sent_s))

    def check_granted(self, nodes: Iterable[str], voters: Collection[str] = ()) -> None:
        """Raise `Refused` unless a new run may start.

        All `nodes` must have granted the lease, or they would reject its operations. So must half of the
        `voters`, or another controller may hold their majority.
        """
        for node in sorted(nodes):
            if (ask := self._asks.get(node)) and ask.reply and not ask.granted:
                raise Refused("no-lease", f"{node} did not grant the lease: {_denial_reason(ask.reply)}")
        voters = self._voting(voters)
        if 2 * len(self._granting(voters)) < len(voters):
            raise self._no_majority(voters, "nodes of the job")

    async def drop(self, user: str) -> None:
        """Remove `user`, and release the nodes that no other user needs."""
        async with self._lock:
            self._users.pop(user, None)
            if not self._users:
                self._stop_renewing()
            await self._release_unused()

    def forget(self) -> None:
        """Give up all leases without telling the agents, where another controller may be acting by now."""
        self._stop_renewing()
        self._users.clear()
        self._asks.clear()
        self._forgotten += 1

    def _stop_renewing(self) -> None:
        if self._renewal:
            self._renewal.cancel()
        self._renewal = None

    def _in_use(self) -> set[str]:
        return {node for scope in self._users.values() for node in scope.nodes}

    def _granting(self, nodes: Iterable[str]) -> set[str]:
        return {node for node in nodes if node in self._asks and self._asks[node].granted}

    def _voting(self, nodes: Collection[str]) -> set[str]:
        granting = self._granting(nodes)
        return granting if len(granting) == len(nodes) else granting | (set(nodes) - self.lost_nodes())

    def _is_majority(self, nodes: Collection[str]) -> bool:
        nodes = self._voting(nodes)
        return not nodes or 2 * len(self._granting(nodes)) > len(nodes)

    def _has_quorum(self, scope: Scope) -> bool:
        return self._is_majority(scope.voters) or self._is_majority(self._urls())

    async def _acquire(self, nodes: Collection[str], forgotten: int) -> None:
        """Ask these nodes, and again with a higher fence where one has seen ours. Raises `Refused`."""
        urls, in_use = self._urls(), self._in_use() & self._asks.keys()
        wanted = (urls.keys() & nodes) - self._granting(in_use)
        for _ in range(TRIES):
            if not wanted or forgotten != self._forgotten:
                break
            self.confirm()
            self.fence += 1
            self._asks |= {node: _Ask(self._clock, urls[node], self.fence) for node in wanted - in_use}
            asks = {node: self._asks[node] for node in wanted}
            await self._request(asks.values(), TTL_S)
            behind = {
                node: ask.denial.fence
                for node, ask in asks.items()
                if ask.denial and ask.denial.holder in ("", self.holder) and node not in in_use
            }
            self.fence, wanted = max([self.fence, *behind.values()]), set(behind)
        if forgotten != self._forgotten:
            raise Refused("no-lease", "this controller lost its leases while it asked for another")

    def _check_uncontested(self, nodes: Iterable[str]) -> None:
        for node in sorted(self._asks.keys() & nodes):
            reply = self._asks[node].reply
            if isinstance(reply, AgentRefused) and reply.code == "forbidden":
                raise Refused("forbidden", f"{node}: {reply.text}")
            if (denial := self._asks[node].denial) and denial.holder:
                raise Refused(
                    "fenced",
                    f"{denial.holder} holds the lease on {node} (fence {denial.fence}) for another"
                    f" {denial.left_s:.0f} s, longer if it renews it: wait for its run to finish, or use that"
                    " controller",
                )

    def _no_majority(self, nodes: Collection[str], what: str) -> Refused:
        granting = self._granting(nodes)
        return Refused(
            "no-lease",
            f"{len(granting)} of {len(nodes)} {what} granted the lease, more than half are needed;"
            f" not granted by {join_names(set(nodes) - granting)}",
        )

    async def _release_unused(self) -> None:
        if all(self._is_majority(scope.voters) for scope in self._users.values()):
            await self._request([self._asks.pop(node) for node in self._asks.keys() - self._in_use()], 0.0)

    async def _renew(self, sent_s: float) -> None:
        try:
            while True:
                # Counted from the last request: a silent node must not make the others' leases run out.
                await asyncio.sleep(sent_s + TTL_S / 3 - self._clock.monotonic_s())
                sent_s = self._clock.monotonic_s()
                await self._request(self._asks.values(), TTL_S)
                await self._check_renewed()
        except Refused as error:
            self._renewal = None
            self.forget()
            self._on_lost(error.code, error.text)

    async def _check_renewed(self) -> None:
        for node in sorted(self._in_use()):
            ask = self._asks.get(node)
            if ask and (denial := ask.denial) and (denial.holder or denial.fence > ask.fence):
                who = denial.holder or "another controller"
                users = [user for user, scope in self._users.items() if node in scope.nodes]
                self._lose(users, Refused("fenced", f"{who} took the lease with fence {denial.fence}"))
        if all(map(self._has_quorum, self._users.values())):
            return
        async with self._lock:
            await self._acquire(self._urls().keys(), self._forgotten)
            if users := [user for user, scope in self._users.items() if not self._has_quorum(scope)]:
                text = "the lease was not renewed in time by a majority of the agents"
                self._lose(users, Refused("no-lease", text))

    def _lose(self, users: list[str], error: Refused) -> None:
        """Forget these users, and the nodes that only they need. Raises `error` if they are all."""
        if len(users) == len(self._users):
            raise error
        for user in users:
            for node in self._users.pop(user).nodes - self._in_use() - self._taking:
                self._asks.pop(node, None)
            self.on_user_lost(error.code, error.text, user)

    async def _request(self, asks: Iterable[_Ask], ttl_s: float) -> None:
        async def request(ask: _Ask) -> None:
            sent_s, wanted = (
                self._clock.monotonic_s(),
                LeaseRequest(holder=self.holder, fence=ask.fence, ttl_s=ttl_s),
            )
            try:
                async with asyncio.timeout(self.patience_s(ask.url)):
                    ask.reply = await self._agents.lease(ask.url, wanted)
                ask.until_s = 0.0 if ask.denial else sent_s + ttl_s
            except AgentError as error:
                ask.reply = error
            except TimeoutError:
                ask.reply = AgentUnreachable(f"{ask.url} still does not answer")

        await asyncio.gather(*map(request, asks))


def _denial_reason(reply: LeaseReply | AgentError) -> str:
    """Return why an agent did not grant the lease."""
    if isinstance(reply, AgentError):
        return str(reply)
    if reply.granted:
        return "it ran out before all nodes had answered; try again"
    if reply.holder:
        return f"{reply.holder} holds it with fence {reply.fence}"
    return f"it has seen a newer fence ({reply.fence}); try again in a moment"
