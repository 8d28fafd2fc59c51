"""Read the stream of every reachable node: its records and its status."""

import asyncio
import contextlib
import logging
import math
from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

from gridagent.job.ports import Clock
from gridagent.wire import StreamRecord
from gridagent.wire.batches import Unpacked
from gridctl.common.tasks import cancel_all
from gridctl.control.fleet.polling.cursors import Cursor, first_position
from gridctl.control.fleet.polling.poller import Pacer, Poll
from gridctl.detect.standing import Standing
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.ports.agents import AgentError, Agents, Position

#: The sockets are read again after this much routine work.
SLICE_S = 0.0005
#: Work that has waited this long gets a share of the time that all else has taken, so that it cannot starve.
_STARVING_S, _SLICE_SHARE, _SLICE_S_MAX = 1.5, 0.5, 0.2
#: A node with this many batches waiting is served at once, which slows its reader down and bounds memory.
WAITING_MAX = 16
#: Once routine work has waited this long, most samples are left out. Were nodes served at once instead, a
#: turn of the event loop would take a second, and so would each fault.
SHED_AFTER_S = 0.5
#: Yield to the event loop this often, so that a burst of records on a slow disk does not starve other tasks.
YIELD_S = 0.05
#: From this fleet size on, agents send routine samples every `HOLD_MAX_S`, and they give way to events.
HOLD_NODES = 100
HOLD_MAX_S = 1.0
#: A batch with more records catches up with the past, and is too long to process in one piece.
_ROUTINE_MAX = 100
#: The most by which the rates of two hosts' clocks are taken to differ.
_DRIFT = 1e-3

log = logging.getLogger("gridctl.control")


class Backlog:
    """Runs each node's work in order, and the node that has waited longest first.

    Routine work waits its turn, so that a fault is not queued behind other nodes' samples.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting: OrderedDict[str, list[Callable[[], None]]] = OrderedDict()
        self._since_s: dict[str, float] = {}  #: by node: when its oldest waiting work was added
        self._scheduled = False
        self._scheduled_s = 0.0

    def waited_s(self) -> float:
        """Return for how long the oldest work has waited."""
        first = next(iter(self._waiting), None)
        return 0.0 if first is None else self._clock.monotonic_s() - self._since_s[first]

    def add(self, node: str, work: Callable[[], None]) -> None:
        waiting = self._waiting.setdefault(node, [])
        if not waiting:
            self._since_s[node] = self._clock.monotonic_s()
        waiting.append(work)
        if len(waiting) >= WAITING_MAX:
            self.flush(node)
        self._schedule()

    def flush(self, node: str) -> None:
        """Do a node's work now."""
        for work in self._waiting.pop(node, ()):
            work()

    def discard(self, node: str) -> None:
        self._waiting.pop(node, None)

    def _schedule(self) -> None:
        if self._waiting and not self._scheduled:
            self._scheduled = True
            self._scheduled_s = self._clock.monotonic_s()
            asyncio.get_running_loop().call_soon(self._work)

    def _work(self) -> None:
        self._scheduled, now_s = False, self._clock.monotonic_s()
        share = _SLICE_SHARE if self.waited_s() > _STARVING_S else 0.0
        until_s = now_s + min(max(SLICE_S, share * (now_s - self._scheduled_s)), _SLICE_S_MAX)
        try:
            while self._waiting:
                self.flush(next(iter(self._waiting)))
                if self._clock.monotonic_s() > until_s:
                    break
        finally:
            self._schedule()


class Detection(Protocol):
    """What cursors need of the incident monitor."""

    rereading: set[str]

    def standing(self, node: str) -> Standing: ...

    def restore(self, node: str, standing: Standing) -> None: ...


class NodeStreams:
    """Passes every record to `feed` once. `feed` may raise `Refused` if the journal cannot be written.

    `on_shed` is called with a node, its last seq and the number of its samples that were left out.
    """

    def __init__(
        self,
        agents: Agents,
        feed: Callable[[StreamRecord], None],
        poll: Poll,
        detection: Detection,
        stored: Mapping[str, Cursor],
        on_shed: Callable[[str, int, int], None],
    ) -> None:
        self._agents, self._feed, self._poll, self._detection = agents, feed, poll, detection
        self._on_shed = on_shed
        self._clock = poll.clock
        self._pacer, self._backlog = Pacer(), Backlog(poll.clock)
        poll.lag.backlog_s = self._backlog.waited_s
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}  #: keyed by (node, url)
        self._cursors = dict(stored)
        self._ahead = dict(stored)  #: the stored cursors that the streams have not reached yet
        self._unjournaled: set[str] = set()  #: nodes whose cursor stays before a record that was refused
        self._latest_unix_s: dict[str, float] = {}
        self._thin_until: dict[str, int] = {}
        self.seqs: dict[str, int] = {}  #: node -> seq of the last record received

    def sync(self, nodes: Mapping[str, Node]) -> None:
        """Resume the streams that ended, except those of unreachable nodes. Call periodically."""
        wanted = {(node.name, node.url): node for node in nodes.values()}
        for key in self._tasks.keys() - wanted.keys():
            self._tasks.pop(key).cancel()
            self._backlog.discard(key[0])
            self.seqs.pop(key[0], None)
        for name in self._cursors.keys() - nodes.keys():
            del self._cursors[name]
        due = [
            (key, node.status.stream_seq)
            for key, node in wanted.items()
            if node.reachable and node.status and (key not in self._tasks or self._tasks[key].done())
        ]
        for (name, url), newest in due:
            position = self._position(name, newest, len(nodes))
            hold_s = HOLD_MAX_S * min(1.0, len(nodes) / HOLD_NODES)
            following = self._follow(name, url, position, hold_s)
            self._tasks[name, url] = asyncio.create_task(following)

    def cursors(self) -> dict[str, Cursor]:
        """Return each node's cursor as of now."""
        for name in self.seqs.keys() - self._ahead.keys() - self._unjournaled:
            latest_unix_s = self._latest_unix_s.get(name, 0.0)
            self._cursors[name] = Cursor(self.seqs[name], latest_unix_s, self._detection.standing(name))
        return self._cursors

    async def close(self) -> None:
        await cancel_all(*self._tasks.values())

    def _position(self, name: str, newest: int, nodes: int) -> Position:
        if (seq := self.seqs.get(name)) is not None:
            return Position(seq, self._thin_until[name] if seq < self._thin_until[name] <= newest else 0)
        position = first_position(self._ahead.get(name), newest, nodes)
        self._thin_until[name] = position.thin_until
        return position

    async def _follow(self, name: str, url: str, position: Position, hold_s: float) -> None:
        offset_s, last_s = math.inf, self._clock.monotonic_s()
        stream = self._agents.stream(url, name, position, hold_s, self._sheds)
        try:
            with contextlib.suppress(AgentError):  # the poll finds out why
                async with contextlib.aclosing(stream), self._pacer.slot() as free:
                    async for batch in stream:
                        free()
                        now_s, sent_s = self._clock.monotonic_s(), None
                        if batch.sent_s is not None:
                            # The quickest batch so far gives the offset between the two monotonic clocks.
                            offset_s = min(offset_s + (now_s - last_s) * _DRIFT, now_s - batch.sent_s)
                            sent_s = batch.sent_s + offset_s
                            if batch.status:
                                self._poll.streamed(name, url, batch.status, now_s - sent_s)
                        last_s = now_s
                        if hold_s >= HOLD_MAX_S and batch.routine and len(batch.records) <= _ROUTINE_MAX:
                            self._backlog.add(name, partial(self._feed_routine, name, batch, sent_s))
                        else:
                            self._backlog.flush(name)
                            await self._feed_all(name, batch.records)
                            self._finish(name, batch, sent_s)
            self._backlog.flush(name)
        finally:
            self._backlog.discard(name)  # the cursor is before it, so it will be read again
            self._poll.resume(name)

    def _sheds(self) -> bool:
        return self._backlog.waited_s() > SHED_AFTER_S or bool(self._poll.lag.lag_s)

    def _feed_routine(self, name: str, batch: Unpacked, sent_s: float | None) -> None:
        for record in batch.records:
            self._feed_one(name, record)
        self._finish(name, batch, sent_s)

    async def _feed_all(self, name: str, records: list[StreamRecord]) -> None:
        until_s = self._clock.monotonic_s() + YIELD_S
        for record in records:
            self._feed_one(name, record)
            if self._clock.monotonic_s() > until_s:
                self.seqs[name] = record.seq
                await asyncio.sleep(0)
                until_s = self._clock.monotonic_s() + YIELD_S

    def _feed_one(self, name: str, record: StreamRecord) -> None:
        try:
            if name in self._ahead:
                self._approach_cursor(record)
            self._feed(record)
        except Refused as error:
            self._unjournaled.add(name)
            log.warning("cannot journal a record from %s: %s", name, error)
        except Exception:
            log.exception("cannot process a record from %s", name)
        if record.t_unix_s > self._latest_unix_s.get(name, 0.0):
            self._latest_unix_s[name] = record.t_unix_s

    def _finish(self, name: str, batch: Unpacked, sent_s: float | None) -> None:
        lag = self._poll.lag
        if sent_s is not None:
            lag.batch_ages_s[name] = self._clock.monotonic_s() - sent_s
        if batch.seq:
            self.seqs[name] = batch.seq
        if batch.shed:
            lag.samples_shed += batch.shed
            self._on_shed(name, batch.seq, batch.shed)

    def _approach_cursor(self, record: StreamRecord) -> None:
        cursor = self._ahead[record.node]
        if record.seq <= cursor.seq and record.t_unix_s <= cursor.t_unix_s:
            self._detection.rereading.add(record.node)
        else:
            del self._ahead[record.node]
            self._detection.restore(record.node, cursor.standing)
