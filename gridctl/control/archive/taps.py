"""Copy the nodes' records to readers other than the watchdog. A reader that falls behind gets a gap."""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import Protocol

import msgspec

from gridagent.wire import StreamRecord
from gridctl.control.incidents.monitor import watched_node
from gridctl.errors import Refused
from gridctl.model.fleet import Node, jobs, join_names
from gridctl.model.health.findings import WatchedNode

#: Records buffered per reader (about 20 MB). Beyond this new samples are dropped, at twice this all.
BUFFERED_MAX = 20_000
#: Text of a gap caused by the reader, not by an agent.
TOO_SLOW = "the reader was too slow"


class Reader(Protocol):
    """What is fed records: a `Tap`, or the spool's buffer."""

    def feed(self, record: StreamRecord) -> None: ...

    def lose(self, node: str, last: tuple[int, str, float], count: int) -> None: ...


class Tap:
    """One reader's buffer of records."""

    def __init__(self, nodes: frozenset[str], before: Mapping[str, int]) -> None:
        """`nodes` selects nodes (all if empty). `before` maps a node to the last seq to skip."""
        self._nodes, self._before = nodes, dict(before)
        self._buffer: deque[StreamRecord] = deque()
        self._dropped: dict[str, tuple[int, str, float]] = {}  #: node -> the last one's seq, boot and time
        self._lost: dict[str, int] = {}
        self._wakeup = asyncio.Event()

    def feed(self, record: StreamRecord) -> None:
        """Buffer one record without blocking."""
        node = record.node
        if self._nodes and node not in self._nodes:
            return
        if node in self._before:
            if record.seq <= self._before[node]:
                return
            del self._before[node]  # accept everything from now on, even if the node's spool restarts
        if not (size := len(self._buffer)):
            self._wakeup.set()
        if size < BUFFERED_MAX or (record.kind != "sample" and size < 2 * BUFFERED_MAX):
            self._buffer.append(record)
        else:
            self.lose(node, (record.seq, record.boot, record.t_unix_s), 1)

    def lose(self, node: str, last: tuple[int, str, float], count: int) -> None:
        """Count records for the next gap. `last` is the seq, boot and time of the last of them."""
        if not self._nodes or node in self._nodes:
            self._dropped[node] = last
            self._lost[node] = self._lost.get(node, 0) + count

    async def batch(self, wait_s: float) -> list[StreamRecord]:
        """Return the records since the last call, waiting up to `wait_s` for the first."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._wakeup.wait(), wait_s)
        self._wakeup.clear()
        records = [*self._buffer, *self._gaps()]
        self._buffer.clear()
        return records

    def _gaps(self) -> Iterator[StreamRecord]:
        for node, (seq, boot, t_unix_s) in self._dropped.items():
            v = {"last": seq, "records": self._lost[node], "text": TOO_SLOW}
            yield StreamRecord(seq=seq, boot=boot, t_unix_s=t_unix_s, node=node, kind="gap", v=v)
        self._dropped, self._lost = {}, {}


class Beginning(msgspec.Struct, frozen=True, kw_only=True):
    """The first line of GET /v1/records."""

    start_unix_s: float
    nodes: list[WatchedNode]
    jobs: dict[str, dict[str, str]]  #: job -> rank -> node


def beginning(
    nodes: Mapping[str, Node],
    names: frozenset[str],
    now_unix_s: float,
    switches: Mapping[str, tuple[str, ...]] | None = None,
) -> tuple[Beginning, dict[str, int]]:
    """Return the initial state for a new reader, and each node's newest seq.

    `names` selects nodes (all if empty). Raises `Refused` for an unknown name.
    """
    if unknown := names - nodes.keys():
        raise Refused(
            "unknown-node", f"the fleet has no node {join_names(unknown)}; `gridctl nodes` lists them"
        )
    selected = [nodes[name] for name in sorted(names or nodes)]
    selected_names = {node.name for node in selected}
    ranks = {
        job.name: {str(r.rank): r.node for r in job.ranks if r.node in selected_names}
        for job in jobs(nodes.values())
    }
    header = Beginning(
        start_unix_s=now_unix_s,
        nodes=[watched_node(node, (switches or {}).get(node.name, ())) for node in selected],
        jobs={job: held for job, held in ranks.items() if held},
    )
    return header, {node.name: node.status.stream_seq for node in selected if node.status}


class Taps:
    """Feeds records to all taps, then to `downstream` (the watchdog), which may raise `Refused`."""

    def __init__(self, downstream: Callable[[StreamRecord], None]) -> None:
        self._downstream = downstream
        self.taps: set[Reader] = set()  #: the open taps

    def feed(self, record: StreamRecord) -> None:
        """Pass one record on."""
        for tap in self.taps:
            tap.feed(record)
        self._downstream(record)

    def shed(self, node: Node, seq: int, count: int) -> None:
        """Tell the readers that `count` samples up to `seq` were left out."""
        last = (seq, node.status.boot_id if node.status else "", time.time() + node.skew_s)
        for tap in self.taps:
            tap.lose(node.name, last, count)

    @contextlib.contextmanager
    def open(self, nodes: frozenset[str], before: Mapping[str, int]) -> Iterator[Tap]:
        """Open a tap for the duration of the `with` block."""
        tap = Tap(nodes, before)
        self.taps.add(tap)
        try:
            yield tap
        finally:
            self.taps.discard(tap)
