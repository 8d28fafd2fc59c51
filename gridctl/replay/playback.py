"""Run a recording through the watchdog in recorded time, producing the lines of `gridctl replay`."""

from collections.abc import Iterable, Iterator, Mapping
from statistics import median_low
from typing import Any

import msgspec

from gridagent.wire import StreamRecord
from gridctl.detect.ingest import Ingest
from gridctl.detect.watchdog import Watch
from gridctl.model.health.findings import Output, WatchedNode
from gridctl.replay.incidents import Opened, ReplayIncidents
from gridctl.rules.tables import DetectPolicy

TICK_S = 1.0
#: A clock that is ahead, or jumps, by more than this is not used as evidence of other nodes' time.
JUMP_S = 30.0
#: Fleet time is what this share of the nodes has reached, so neither the fastest nor the slowest sets it.
REACHED_SHARE = 0.25

Line = dict[str, Any]


class Playback:
    """Feeds records to a `Watch`. Deterministic. `excerpt` is that of the recording's header."""

    def __init__(
        self,
        policy: DetectPolicy,
        nodes: Iterable[WatchedNode],
        jobs: Mapping[str, set[str]],
        *,
        excerpt: bool = False,
    ) -> None:
        nodes = list(nodes)
        self._spares = {node.name: node for node in nodes if node.spare}
        self.watch = Watch(policy, nodes, jobs)
        self.ingest = Ingest(policy, self.watch)
        self.incidents = ReplayIncidents(policy.thresholds.grouping, self.watch.facts, jobs)
        self._excerpt = excerpt
        self._clock: SortedClock | FleetClock = (SortedClock if excerpt else FleetClock)(
            node.name for node in nodes
        )
        self._ticked_s = 0.0

    @property
    def now_s(self) -> float:
        """Return the current time in the recording; see `FleetClock`."""
        return self._clock.now_s

    def feed(self, record: StreamRecord) -> Iterator[Line]:
        """Process one record and yield the resulting lines."""
        before_s = self.now_s
        received_s = self._clock.feed(record.node, record.t_unix_s)
        if self._clock.leapt:  # let the other nodes report before the next tick
            yield from self.tick(before_s)
            self.watch.resume(self._clock.leapt, before_s, self.now_s)
            self._clock.leapt, self._ticked_s = [], self.now_s
        if not (self._excerpt and record.kind == "beat"):  # they end with the spool, not with the node
            yield from self.take(record, received_s)
        if self._clock.now_s >= self._ticked_s + TICK_S:
            self._ticked_s = self._clock.now_s
            yield from self.tick(self._ticked_s)

    def take(self, record: StreamRecord, arrival_s: float) -> Iterator[Line]:
        """Like `feed`, for a caller that keeps the time itself and calls `tick`."""
        if record.kind == "progress" and (spare := self._spares.pop(record.node, None)):
            self.watch.update(msgspec.structs.replace(spare, spare=False))  # a rank runs on it now
        yield from self._lines(self.ingest.record(record, arrival_s))

    def tick(self, now_s: float) -> Iterator[Line]:
        """Advance the watchdog to `now_s`."""
        yield from self._lines(self.watch.tick(now_s))
        yield from map(_incident_line, self.incidents.tick(now_s))

    def finish(self) -> Iterator[Line]:
        """Yield the lines that are still held back at the end of the recording."""
        yield from map(_incident_line, self.incidents.finish(self.now_s))

    def _lines(self, outputs: Iterable[Output]) -> Iterator[Line]:
        for out in outputs:
            yield as_line(out)
            for effect in self.incidents.feed(out):
                yield _incident_line(effect) if isinstance(effect, Opened) else as_line(effect)


class FleetClock:
    """Derives one fleet time from the nodes' own clocks.

    Timestamps are ordered only per node, since a clock may be ahead or jump. Fleet time is therefore what
    a share of the nodes has reached, after removing the jumps of individual clocks.
    """

    def __init__(self, nodes: Iterable[str]) -> None:
        self.now_s = 0.0
        self._latest_s: dict[str, float] = dict.fromkeys(nodes, 0.0)
        self._own_s: dict[str, tuple[float, float]] = {}  #: node -> (its last time, the fleet's time then)
        self._ahead_s: dict[str, float] = {}  #: node -> by how much its clock is off
        self._beyond: set[str] = set()
        self._jumped_s: dict[str, float] = {}  #: node -> its jump, while every node that reports has jumped
        self.leapt: list[str] = []  #: nodes whose jump has just proved to be real time; the caller clears it

    def feed(self, node: str, t_s: float) -> float:
        """Consume a record's timestamp and return it in fleet time."""
        last_s, at_s = self._own_s.get(node, (self.now_s, self.now_s))
        self._own_s[node] = (t_s, self.now_s)
        jump_s = (t_s - last_s) - (self.now_s - at_s)
        if abs(jump_s) > JUMP_S:
            self._add_offset(node, jump_s)
        if jump_s > JUMP_S:
            self._jumped_s[node] = self._jumped_s.get(node, 0.0) + jump_s
            if 2 * len(self._jumped_s) > len(self._latest_s):
                self._leap()
        elif self._jumped_s and node not in self._jumped_s:
            self._jumped_s.clear()  # this node saw no gap, so the jumps were not real time
        seen_s = t_s - self._ahead_s.get(node, 0.0)
        if seen_s > self._latest_s.get(node, -1.0):
            self._latest_s[node] = seen_s
        if seen_s > self.now_s:
            self._beyond.add(node)
            self._advance()
        return max(seen_s, self.now_s)

    def _add_offset(self, node: str, by_s: float) -> None:
        ahead_s = self._ahead_s.get(node, 0.0) + by_s
        self._ahead_s[node] = ahead_s if abs(ahead_s) > JUMP_S else 0.0

    def _leap(self) -> None:
        """Advance over a real gap in the records: most clocks have jumped, and no node contradicts them."""
        by_s = median_low(self._jumped_s.values())
        self.leapt, self._jumped_s = list(self._jumped_s), {}
        for node in self.leapt:
            self._add_offset(node, -by_s)
        reached_s = median_low(self._own_s[node][0] - self._ahead_s[node] for node in self.leapt)
        self.now_s, self._beyond = max(self.now_s, reached_s), set()
        for node in self.leapt:
            self._own_s[node] = (self._own_s[node][0], self.now_s)

    def _advance(self) -> None:
        needed = max(1, min(2, len(self._latest_s)), int(len(self._own_s) * REACHED_SHARE))
        if len(self._beyond) < needed:
            return
        reached = sorted((self._latest_s[node] for node in self._beyond), reverse=True)
        self.now_s = reached[needed - 1]
        self._beyond = {node for node in self._beyond if self._latest_s[node] > self.now_s}


class SortedClock:
    """The time of records that are sorted by it. Every gap is real, however few nodes have data."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self.now_s = 0.0
        self.leapt: list[str] = []  #: as in `FleetClock`
        self._nodes = list(nodes)

    def feed(self, _node: str, t_s: float) -> float:
        """Consume a record's timestamp and return the time."""
        if t_s - self.now_s > JUMP_S:
            self.leapt = self._nodes
        self.now_s = max(self.now_s, t_s)
        return self.now_s


def _incident_line(opened: Opened) -> Line:
    nothing = {"action": "none", "preempt_job": False, "when": "none"}
    return as_line(opened.output) | {"type": "incident", **nothing, "rule": "incident.node"}


def as_line(out: Output) -> Line:
    """Convert an output to the line that `gridctl replay` prints."""
    return {
        "t": round(out.t_unix_s, 6),
        "type": type(out).__name__.lower(),
        "node": out.node or None,
        "device": out.device.removeprefix("pci:"),
        "kind": out.kind,
        "severity": out.severity,
        "action": out.action,
        "preempt_job": out.preempt_job,
        "when": out.when,
        "why": out.why,
        "rule": out.rule,
    }
