"""Keep every node's status: from its stream, or by polls, with backoff, and at once for a blocked job."""

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator, Callable, Iterable, Mapping

import msgspec

from gridagent.common.backoff import backoff_s
from gridagent.common.clock import SYSTEM_CLOCK
from gridagent.job.ports import Clock
from gridagent.wire import NodeStatus, StreamRecord
from gridagent.wire.batches import STATUS_S
from gridctl.common.skipping import skip_if_refused
from gridctl.common.tasks import cancel_all
from gridctl.config.files import FleetNode
from gridctl.control.fleet.polling.lag import TICK_S, Lag
from gridctl.model.cluster.kubernetes import ClusterView
from gridctl.model.fleet import Node, jobs, missed
from gridctl.ports.agents import KEEPALIVE_S, AgentError, Agents, AgentTimeout

SLOTS = 24
#: A silent node gives up its slot after this long, and goes on waiting without one.
SLOT_S = 0.5
POLL_S = 2.0
PAUSE_S_MAX = 30.0
#: Jitter, as a share of the pause, so that nodes that fell silent together are not always polled together.
JITTER = 0.25
#: Concurrent polls of silent nodes, which hold a socket until the timeout. Others take milliseconds: no cap.
SILENT_POLLS_MAX = 256
#: Routine polls of the whole fleet. More would take the time that a start needs to open the streams.
POLLS_PER_S = 128.0
#: At start, stop waiting for first answers once none has arrived for this long.
FIRST_S = 2.0
#: A node whose stream has brought no status for this long is polled again.
STREAMED_S = 1.5 * STATUS_S
#: A node that streams its status is still polled this often, so that a recovery finds a connection open.
WARM_S = KEEPALIVE_S - 10.0
#: In a larger fleet, a survey takes the streamed status of the nodes that it is not about.
SURVEY_ALL_NODES = 64
#: Attempts at a poll that times out while the controller itself stands still.
_ATTEMPTS = 3

log = logging.getLogger("gridctl.control")
#: The other ranks block within a forward or backward pass. Each reports it, unless it has died too.
_RETRY_S = 0.1
#: The versions of agents that this controller cannot work with.
_TOO_OLD = ("0.1.", "0.2.", "0.3.")


class Pacer:
    """Lets `SLOTS` callers start at a time: on a busy host, hundreds of handshakes at once all time out."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(SLOTS)

    @contextlib.asynccontextmanager
    async def slot(self) -> AsyncIterator[Callable[[], None]]:
        """Wait for a slot, and yield a function that frees it early."""

        def free() -> None:
            if not timer.cancelled():
                timer.cancel()
                self._slots.release()

        await self._slots.acquire()
        timer = asyncio.get_running_loop().call_later(SLOT_S, free)
        try:
            yield free
        finally:
            free()


def pause_s(failures: int, chance: float) -> float:
    """Return the pause after 0, 1, 2 ... consecutive failed polls: 2, 2, 4, 8, 16, then 30 s.

    `chance` in [0, 1) shortens it by up to a quarter.
    """
    return backoff_s(failures, POLL_S, PAUSE_S_MAX) * (1 - JITTER * chance)


class Poll:
    """Polls each node in its own task, so that a silent node delays no other."""

    def __init__(
        self,
        agents: Agents,
        cluster: ClusterView | None = None,
        clock: Clock = SYSTEM_CLOCK,
        lag_tick_s: float = TICK_S,
    ) -> None:
        self.clock = clock  #: of the times in `nodes`
        self._cluster = cluster or ClusterView()
        self._agents = agents
        self._members: dict[str, FleetNode] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._silent_slots = asyncio.Semaphore(SILENT_POLLS_MAX)
        self._unpolled: set[str] = set()
        self._streamed_s: dict[str, float] = {}  #: node -> when its stream last brought a current status
        self._resting: dict[str, asyncio.Event] = {}  #: node -> set to have it polled again
        self._background: list[asyncio.Task[None]] = []
        self._listed: list[FleetNode] = []
        self._pacer = Pacer()
        self.lag = Lag(clock.monotonic_s, lag_tick_s)
        self.judge: Callable[[Node], Node] = lambda node: node  #: sets a node's attestation
        self.patience_s: Callable[[str], float | None] = lambda _: None  #: as in `FleetLease`
        self._progress = asyncio.Event()  #: set when another node has answered, or all were polled
        self.nodes: dict[str, Node] = {}  #: every node of the fleet, including those not polled yet
        self.label: Callable[[FleetNode, Node], Node] = lambda member, node: node  #: sets the tenants
        self.inherited: dict[str, Node] = {}  #: what an earlier controller knew of nodes that never answer

    def relabel(self) -> None:
        """Apply `label` again to what is known."""
        for name, member in self._members.items():
            self.nodes[name] = self.label(member, self.nodes[name])

    def set_members(self, members: Iterable[FleetNode]) -> None:
        """Poll exactly these nodes from now on. New nodes and changed addresses are polled at once."""
        if not self._background:
            self._background = [asyncio.create_task(work) for work in (self.lag.run(), self._sweep())]
        if (listed := list(members)) == self._listed:
            return
        self._listed = listed
        before, self._members = self._members, {member.name: member for member in listed}
        for name in before.keys() - self._members.keys():
            self._tasks.pop(name).cancel()
            del self.nodes[name]
        self._unpolled = {name for name in self._members if name not in self.nodes or name in self._unpolled}
        for name, member in self._members.items():
            self.nodes.setdefault(name, self.label(member, Node(name=name, url=member.url, rack=member.rack)))
            if before.get(name) != member:
                self._start_polling(member)

    async def wait_first_poll(self) -> None:
        """Wait until every node was polled, or none has answered for `FIRST_S`."""
        while self._unpolled:
            self._progress.clear()
            try:
                await asyncio.wait_for(self._progress.wait(), FIRST_S)
            except TimeoutError:
                return

    async def poll_now(self, names: set[str]) -> Mapping[str, Node]:
        """Poll these nodes now, ignoring their backoff, and return them."""
        wanted = [self._members[name] for name in sorted(names) if name in self._members]
        before = {member.name: self.nodes[member.name] for member in wanted}
        found = await asyncio.gather(*map(self._poll_briefly, wanted))
        for member, node in zip(wanted, found, strict=True):
            if node.reachable and not before[node.name].reachable and node.name in self._members:
                self._start_polling(member)  # reset its backoff
        return {node.name: node for node in found}

    async def _poll_briefly(self, member: FleetNode) -> Node:
        known = self.nodes[member.name]
        try:
            async with asyncio.timeout(self.patience_s(member.url)):
                return await self._poll_node(member)
        except TimeoutError:
            return self.nodes.get(member.name, known)

    async def survey(self, names: set[str]) -> Mapping[str, Node]:
        """Poll `names` and every node that has ever answered, then return all nodes.

        If `names` run jobs in a large fleet, a streamed status does for nodes without these jobs or a spare.
        """
        statuses = {name: node.status for name, node in self.nodes.items() if node.status}
        about = {rank.job for name in names & statuses.keys() for rank in statuses[name].ranks}
        if about and len(statuses) > SURVEY_ALL_NODES:
            statuses = {
                name: status
                for name, status in statuses.items()
                if name not in self._streamed_s or status.spares or any(r.job in about for r in status.ranks)
            }
        await self.poll_now(names | statuses.keys())
        return dict(self.nodes)

    def streamed(self, name: str, url: str, status: NodeStatus, age_s: float) -> None:
        """Take a status that a node's stream brought, unless a poll has overtaken it."""
        if (member := self._members.get(name)) is None or member.url != url:
            return
        known = self.nodes[name]
        if not (known.reachable and known.status) or status.now_unix_s < known.status.now_unix_s:
            return  # only a poll shows that a node takes calls again
        if age_s < STREAMED_S or self.lag.lag_s:
            self._streamed_s[name] = self.clock.monotonic_s()
        seen_unix_s = self.clock.unix_s() - age_s
        self._store(member, self._answered(member, status, seen_unix_s, seen_unix_s))

    def resume(self, name: str) -> None:
        """Go back to polling a node, whose stream has ended or fallen silent."""
        self._streamed_s.pop(name, None)
        if resting := self._resting.pop(name, None):
            resting.set()

    async def close(self) -> None:
        await cancel_all(*self._tasks.values(), *self._background)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(POLL_S / 2)
            since_s = self.clock.monotonic_s() - STREAMED_S - self.lag.unread_s
            for name in [name for name, at_s in self._streamed_s.items() if at_s < since_s]:
                self.resume(name)

    def _start_polling(self, member: FleetNode) -> None:
        if before := self._tasks.get(member.name):
            before.cancel()
        self._tasks[member.name] = asyncio.create_task(self._poll_forever(member))

    async def _poll_forever(self, member: FleetNode) -> None:
        failures = 0
        while True:
            streamed = member.name in self._streamed_s
            if self.nodes[member.name].reachable:
                node = await self._poll_node(member)
            else:
                async with self._silent_slots, self._pacer.slot():
                    node = await self._poll_node(member)
            failures = 0 if node.reachable else failures + 1
            # After a suspension, the lag is as long as that was.
            await asyncio.sleep(pause_s(failures, random.random()) + min(self.lag.lag_s, PAUSE_S_MAX))
            round_s = (len(self._members) - len(self._streamed_s)) / POLLS_PER_S
            if round_s > POLL_S and node.reachable and not (streamed or member.name in self._streamed_s):
                await self._rest(member.name, round_s - POLL_S)
            if member.name in self._streamed_s:
                # A new stream has taken the last poll's connection, so the next poll opens another soon.
                soon_s = random.random() * len(self._members) / POLLS_PER_S
                await self._rest(member.name, WARM_S if streamed else soon_s)

    async def _rest(self, name: str, length_s: float) -> None:
        """Wait for about this long, or until `resume`."""
        resting = self._resting[name] = asyncio.Event()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(length_s * (1 - JITTER * random.random())):
                await resting.wait()

    async def _poll_node(self, member: FleetNode) -> Node:
        """Poll one node. Never raises: on failure the node is unreachable and carries the error."""
        try:
            node = await self._status(member)
        except AgentError as error:
            node = self._mark_unreachable(member, str(error))
        except Exception as error:
            known, node = (
                self.nodes.get(member.name),
                self._mark_unreachable(member, f"poll failed: {error!r}"),
            )
            if known and known.error != node.error:  # otherwise already logged
                log.exception("cannot poll %s at %s", member.name, member.url)
        return self._store(member, node)

    def _store(self, member: FleetNode, node: Node) -> Node:
        node = self.judge(node)
        if not node.reachable:
            self.resume(member.name)
        elif (before := self.nodes.get(member.name)) and (gone := missed(before, node, self.nodes.values())):
            node = msgspec.structs.replace(node, missed=gone)
        node = self.label(member, node)
        if self._members.get(member.name) == member:
            self.nodes[member.name] = node
            if member.name in self._unpolled:
                self._unpolled.discard(member.name)
                if node.reachable or not self._unpolled:
                    self._progress.set()
        return node

    async def _status(self, member: FleetNode) -> Node:
        for _ in range(_ATTEMPTS):
            sent_unix_s, stalled_s = self.clock.unix_s(), self.lag.stalled_s
            try:
                return self._answered(
                    member, await self._agents.status(member.url), sent_unix_s, self.clock.unix_s()
                )
            except AgentTimeout:
                if self.lag.stalled_s - stalled_s < 1.0:
                    raise
        known = self.nodes.get(member.name)
        return self._mark_unreachable(member, known.error if known else "")  # without an error: unknown

    def _answered(
        self, member: FleetNode, status: NodeStatus, sent_unix_s: float, seen_unix_s: float
    ) -> Node:
        name, url = member.name, member.url
        if not status.rack:  # the agent's overrides the one that the operator gave at enrolment
            status = msgspec.structs.replace(status, rack=member.rack)
        if labelled := self._cluster.nodes.get(name):
            rack, domain = status.rack or labelled.rack, status.nvlink_domain or labelled.nvlink_domain
            status = msgspec.structs.replace(status, rack=rack, nvlink_domain=domain)
        if status.version.startswith(_TOO_OLD):
            error = f"its agent has version {status.version}: upgrade gridctl-agent to 0.4.0 or newer"
            return Node(name=name, url=url, rack=member.rack, error=error)
        if status.node != name:
            error = f"{url} is the agent of {status.node}, not of {name}: correct fleet.toml"
            return Node(name=name, url=url, rack=member.rack, error=error)
        return Node(
            name=name,
            url=url,
            rack=status.rack,
            reachable=True,
            seen_unix_s=seen_unix_s,
            skew_s=status.now_unix_s - (sent_unix_s + seen_unix_s) / 2,
            status=status,
        )

    def _mark_unreachable(self, member: FleetNode, error: str) -> Node:
        """Mark a node unreachable, keeping its last known status."""
        known = self.nodes.get(member.name) or Node(name=member.name, url=member.url)
        if known.status is None:
            known = self.inherited.get(member.name, known)
        return msgspec.structs.replace(
            known,
            reachable=False,
            url=member.url,
            rack=known.rack or member.rack,
            error=error,
            failed_unix_s=self.clock.unix_s(),
        )


class PollTimer:
    """Calls `changed` once the whole job is stalled."""

    def __init__(self, poll: Poll, changed: Callable[[], None]) -> None:
        self._poll, self._changed = poll, changed
        self._clock = poll.clock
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
        await cancel_all(*(task for task, _ in self._polls.values()))

    async def _poll_until_stalled(self, job: str, reported: asyncio.Event) -> None:
        until_s = self._clock.monotonic_s() + POLL_S
        try:
            while (names := self._nodes_still_training(job)) and self._clock.monotonic_s() < until_s:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(reported.wait(), _RETRY_S)
                reported.clear()
                await self._poll.poll_now(names)
            if any((j.name, j.state) == (job, "standing") for j in jobs(self._poll.nodes.values())):
                # A journal error; the next tick reports it.
                with skip_if_refused(f"reacting to the stall of {job}", repeats=True):
                    self._changed()
        finally:
            del self._polls[job]

    def _nodes_still_training(self, job: str) -> set[str]:
        return {node.name for node in self._poll.nodes.values() if _trains(node, job)}


def _trains(node: Node, job: str) -> bool:
    ranks = node.status.ranks if node.status and node.reachable else []
    return any((rank.job, rank.state, rank.connected) == (job, "training", True) for rank in ranks)
