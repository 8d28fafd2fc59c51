"""Show a recording at a chosen time as the console shows a fleet, with watchdog results and device values.

Playback only runs forwards; seeking back rereads the recording from its start. A seek thus costs the time to
read that far, and memory holds only the watchdog's state, not the recording.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.signals.recent import RecentDevices
from gridagent.common.signals.values import number
from gridagent.wire import NodeStatus, RankStatus, SpareStatus, StreamRecord
from gridctl import __version__
from gridctl.assess.forecast import Forecast, forecast
from gridctl.assess.rates import FleetHistory, base_of, tables
from gridctl.assess.risk import Index, Known, indices, weights
from gridctl.errors import ConfigError
from gridctl.model.display.live import FleetPicture, Health, IncidentRow
from gridctl.model.display.rows import STALE_S, incident_row, job_row, node_row
from gridctl.model.fleet import Node, jobs, spares
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.device_cache import DeviceLog
from gridctl.model.health.devices import NodeDevices
from gridctl.model.health.findings import SEVERITIES, Finding, WatchedNode
from gridctl.ports.recording.reader import Header, Recording, job_members
from gridctl.replay.playback import JUMP_S, Playback
from gridctl.rules.tables import DetectPolicy

#: A node whose heartbeats were recorded, and that is silent for longer than this is shown as unreachable.
SILENT_S = 30.0
NO_DATA = "the recording has no data for this time"
EVENTS_MAX = 10_000
_CORDONS = {"drain": True, "maintenance_begin": True, "undrain": False, "maintenance_end": False}


class Event(msgspec.Struct, frozen=True):
    """A finding, decision or incident. `t_s` counts from the recording's start."""

    t_s: float
    text: str


class SeekableReplay:
    """A seekable replay. Raises `ConfigError` if the file is not a recording, `OSError` if unreadable."""

    def __init__(self, path: Path, policy: DetectPolicy) -> None:
        self._path, self._policy = path, policy
        self.ended = False  #: all records have been read
        self._refusal: ConfigError | None = None
        self._base, self._weights = base_of(tables(), FleetHistory()), weights()
        self._quiet_risks: dict[tuple[str, int], tuple[list[Index], Forecast]] = {}
        self._begin()

    def close(self) -> None:
        """Close the file."""
        self._recording.close()

    def _begin(self) -> None:
        self._recording = Recording(self._path)
        self.header: Header = self._recording.header
        self.start_unix_s = _unix_s(self.header.start)
        self._records = self._recording.records()
        self._playback = Playback(
            self._policy, self.header.nodes, job_members(self.header.jobs), excerpt=self.header.excerpt
        )
        self._ahead: StreamRecord | None = None  # read, but not yet due
        self._beating: set[str] = set()
        self._devices = DeviceLog()
        self._recent: dict[str, RecentDevices] = defaultdict(RecentDevices)
        self._known = {node.name: node for node in self.header.nodes}
        self._last_seen_s: dict[str, float] = {}
        self._boots: dict[str, str] = {}
        self._cordoned: dict[str, str] = {}
        self._ranks: dict[tuple[str, int], tuple[str, RankStatus]] = {}
        self._world_sizes = {job.id: len(job.ranks) for job in self.header.jobs}
        self.events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self.t_s = 0.0  #: the current position, from the recording's start
        self.ended = False

    def seek(self, t_s: float) -> None:
        """Seek forwards or backwards to `t_s`, stopping at the end of the recording."""
        deque(self.seeking(t_s), maxlen=0)

    def seeking(self, t_s: float) -> Iterator[None]:
        """Like `seek`, but yield after each record. The caller may stop there."""
        if t_s < self.t_s:
            self.close()
            self._begin()
        while (self.header.excerpt or self._playback.now_s < t_s) and self._read_next(t_s):
            self.t_s = min(t_s, self._playback.now_s)
            yield
        self.t_s = min(t_s, self._playback.now_s) if self.ended else t_s

    def seeking_next_event(self) -> Iterator[None]:
        """Advance to the next event, or to the end, and yield after each record."""
        last = self.events[-1] if self.events else None
        while (self.events[-1] if self.events else None) is last and self._read_next():
            self.t_s = max(self.t_s, self._playback.now_s)
            yield

    @property
    def read_share(self) -> float:
        """Return how much of the recording was read, from 0 to 1."""
        return self._recording.read_share

    def previous_event_s(self) -> float:
        """Return the time of the previous event, or 0 if there is none."""
        return max((event.t_s for event in self.events if event.t_s < self.t_s - 1.0), default=0.0)

    def _read_next(self, until_s: float = math.inf) -> bool:
        try:
            record, self._ahead = self._ahead or next(self._records, None), None
        except ConfigError as error:
            self._refusal = error
            raise
        if record is None:
            self.ended = True
            return False
        if self.header.excerpt and record.t_unix_s > until_s:
            self._ahead = record
            return False
        for line in self._playback.feed(record):
            self._apply_line(line)
        self._devices.feed(record)
        now_s = self._playback.now_s  # lags a little, so a log line keeps its own time if that is plausible
        t_s = record.t_unix_s if record.kind == "log" and abs(record.t_unix_s - now_s) < JUMP_S else now_s
        self._recent[record.node].take(record.kind, record.v, self.start_unix_s + t_s)
        self._take(record)
        return True

    def _take(self, record: StreamRecord) -> None:
        name, v = record.node, record.v
        self._known.setdefault(name, WatchedNode(name=name))
        if not self.header.excerpt or is_telemetry(record):
            self._last_seen_s[name] = self._playback.now_s
        if record.kind == "beat" and not self.header.excerpt:
            self._beating.add(name)
        self._boots[name] = record.boot
        if record.kind == "note" and v.get("action") in _CORDONS:
            if _CORDONS[v["action"]]:
                self._cordoned[name] = str(v.get("text", ""))
            else:
                self._cordoned.pop(name, None)
        if record.kind == "progress" and isinstance(v.get("rank"), int) and isinstance(v.get("step"), int):
            self._step(record)

    def _step(self, record: StreamRecord) -> None:
        v, job = record.v, str(record.v.get("job"))
        rank, loss, step_s = v["rank"], v.get("loss"), v.get("step_s")
        self._world_sizes[job] = max(self._world_sizes.get(job, 0), rank + 1)
        epoch = v.get("epoch", 0)
        status = RankStatus(
            job=job,
            rank=rank,
            world_size=self._world_sizes[job],
            session=f"{job}/{rank}",
            pid=0,
            epoch=epoch if isinstance(epoch, int) else 0,
            step=v["step"],
            connected=True,
            t_step_unix_s=self.start_unix_s + record.t_unix_s,
            step_s_median=number(step_s) or 0.0,
            loss=number(loss),
        )
        self._ranks[job, rank] = (record.node, status)

    def _apply_line(self, line: dict[str, Any]) -> None:
        kind, node = line["type"], line["node"] or ""
        significant = SEVERITIES.index(line["severity"]) >= SEVERITIES.index("warning")
        where = (
            f"{line['device']} of {node}" if node and line["device"] != "node" else node or "several nodes"
        )
        if kind in ("decision", "incident") or (kind == "finding" and significant):
            self.events.append(
                Event(line["t"], f"{kind}: {line['kind']} on {where}: {'; '.join(line['why'])}")
            )

    def _incident_rows(self) -> list[IncidentRow]:
        return [
            msgspec.structs.replace(
                incident_row(incident),
                decision=incident.decision.get("action", ""),
                opened_unix_s=self.start_unix_s + incident.opened_unix_s,
                closed_unix_s=incident.closed_unix_s and self.start_unix_s + incident.closed_unix_s,
            )
            for incident in self._playback.incidents.all.values()
        ]

    # Building the view

    def findings(self, name: str) -> list[Finding]:
        """Return a node's findings at the current position."""
        found = self._playback.watch.findings(name) if name in self._known else []
        return [msgspec.structs.replace(f, t_unix_s=self.start_unix_s + f.t_unix_s) for f in found]

    def devices(self, name: str, gpus: int) -> NodeDevices:
        """Return what the node's agent would have reported. A recording lists no processes."""
        report = self._recent[name].report(self.start_unix_s + self._playback.now_s)
        return NodeDevices(node=name, gpus=gpus, report=report)

    def risk(self, name: str, gpus: int) -> tuple[list[Index], Forecast]:
        """Return a node's risk by the built-in rates, since a recording lacks the fleet's earlier faults."""
        verdict = self._playback.watch.verdict(name) if name in self._known else "blind"
        found = self.findings(name)
        if not found and (verdict, gpus) in self._quiet_risks:
            return self._quiet_risks[verdict, gpus]
        own = [finding for finding in found if finding.action != RECOVER]
        risk = (
            indices(found, Known(verdict=verdict), self._weights),
            forecast(self._base, own, gpus=gpus, faulty=verdict == "faulty"),
        )
        if not found:
            self._quiet_risks[verdict, gpus] = risk
        return risk

    def picture(self) -> FleetPicture:
        """Return the fleet's state at the current position. Raises `ConfigError` once a limit was met."""
        if self._refusal:
            raise self._refusal  # or the console would show the refused rest as the recording's end
        nodes = [self._node(name) for name in sorted(self._known)]
        incidents = self._incident_rows()
        unclosed = {row.node: row.id for row in incidents if row.state == "open"}
        waiting = {node.name for node in self.header.nodes if node.spare}
        rows = {}
        for node in nodes:
            scores, ahead = self.risk(node.name, node.status.gpus if node.status else 0)
            row = node_row(
                node,
                verdict=self._playback.watch.verdict(node.name),
                findings=self._playback.watch.findings(node.name),
                samples=self._devices.samples_for(node.name),
                incident=unclosed.get(node.name, ""),
                spare="parked" if node.name in waiting else "",
                risk=(scores[0].index, ahead.p_24h, ahead.basis),
                now_unix_s=self._playback.now_s,
            )
            since = {
                name: self.start_unix_s + value
                for name in ("silent_since_unix_s", "stale_since_unix_s")
                if (value := getattr(row, name))
            }
            if not node.polled and row.verdict in ("healthy", "blind"):
                row = msgspec.structs.replace(row, verdict="unknown", why=NO_DATA, risk=None, p_24h=None)
            rows[node.name] = msgspec.structs.replace(row, **since) if since else row
        return FleetPicture(
            t_unix_s=self.start_unix_s + self.t_s,
            health=Health(
                fleet=self.header.name or self._path.name, pid=0, version=__version__, mode="replay"
            ),
            nodes=rows,
            # Safeguards are not recorded.
            jobs=[msgspec.structs.replace(job_row(job), safeguards=None) for job in jobs(nodes)],
            spares=spares(nodes),
            incidents=incidents,
        )

    def _node(self, name: str) -> Node:
        known, received_s = self._known[name], self._last_seen_s.get(name)
        if received_s is None:
            return Node(name=name, url="", rack=known.rack)
        silent_s, beats = max(self.t_s, self._playback.now_s) - received_s, name in self._beating
        seen = sum(device.startswith("gpu:") for device in self._devices.samples_for(name))
        ranks = [status for node, status in self._ranks.values() if node == name]
        parked = [SpareStatus(session=f"spare of {name}", pid=0, connected=True, state="parked")]
        return Node(
            name=name,
            url="",
            rack=known.rack,
            reachable=silent_s <= (SILENT_S if beats else STALE_S),
            error=f"no data for {silent_s:.0f} s" if beats and silent_s > SILENT_S else "",
            seen_unix_s=received_s,
            status=NodeStatus(
                node=name,
                url="",
                serial="",
                boot_id=self._boots.get(name, ""),
                version="",
                now_unix_s=self._playback.now_s,
                rack=known.rack,
                gpus=max(known.gpus, seen),
                driver=known.driver,
                cordoned=name in self._cordoned,
                cordon_reason=self._cordoned.get(name, ""),
                ranks=ranks,
                spares=parked if known.spare and not ranks else [],
            ),
        )


def is_telemetry(record: StreamRecord) -> bool:
    """Return whether an excerpt's record came from a node, rather than stands in for a finding."""
    return record.kind != "note" and record.v.get("v") != {}


def _unix_s(start: str) -> float:
    """Parse the recording's start time; return 0 (1970) if it is unknown."""
    try:
        moment = datetime.fromisoformat(start)
    except ValueError:
        return 0.0
    return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
