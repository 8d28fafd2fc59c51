"""What the views of a node, a GPU and an Xid share: their queries, and the boxes that all of them show."""

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from shlex import quote
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import msgspec

from gridagent.wire import XidCount
from gridctl.errors import GridctlError
from gridctl.model.display import units
from gridctl.model.display.live import FleetPicture, NodeRow
from gridctl.model.health.devices import NodeDevices
from gridctl.model.runs import Incident
from gridctl.rules.tables import XidRow, builtin, xid_row
from gridctl.tui.data.feed import in_thread
from gridctl.tui.data.times import clock
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.decision import SENTENCE, WORD, ReportedFinding, finding_lines
from gridctl.tui.views.hardware.boxes import Box, BoxView, Line, Link, toned
from gridctl.tui.views.hardware.charts import Figure, chart
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.text import fitted, short

if TYPE_CHECKING:
    from gridctl.assess.decide import Choice
    from gridctl.assess.forecast import Forecast
    from gridctl.assess.risk import Index
    from gridctl.client.api import Client
    from gridctl.replay.player import SeekableReplay

T = TypeVar("T")

#: Poll intervals. Risk changes slowly, and a new finding changes the row, which triggers a query.
RISK_S, READINGS_S = 30.0, 2.0
SEVERITY_TONES = {"warning": "warn", "critical": "bad", "fatal": "bad"}
_INCIDENTS_MAX = 20
_catalogue = cache(builtin)


class NodeDetails(NamedTuple):
    """The assessment of a node. A replay has only the first three."""

    findings: list[ReportedFinding]
    indices: "list[Index]"
    forecast: "Forecast"
    choice: "Choice | None" = None
    incident: Incident | None = None


class NodePartView(BoxView):
    """A view of a node or a part of it. Its subject is the node's name and `depth` more parts, with `/`."""

    depth = 0

    def __init__(self) -> None:
        super().__init__()
        self.answer: Answer[NodeDetails] = Answer(self, self._answered)
        self.readings: Answer[NodeDevices] = Answer(self, self._answered)
        self.found = NodeDevices(node="")
        self._source = ""
        self._queried: FleetPicture | None = None

    def boxes_of(self, row: NodeRow) -> Iterator[list[Box]]:
        """Yield the rows of boxes."""
        raise NotImplementedError

    @property
    def path(self) -> list[str]:
        """Return the subject's parts; missing ones are empty."""
        return [*self.about.rsplit("/", self.depth), "", ""]

    @property
    def row(self) -> NodeRow | None:
        """Return the node's row."""
        return self.picture.nodes.get(self.path[0])

    def cli_command(self) -> str:
        return f"gridctl gpus {quote(short(self.path[0], WORD))}"

    def subject(self) -> Subject | None:
        return Subject("node", self.row.name) if self.row else None

    def apply_change(self, change: Change) -> None:
        if change.whole and change.now is not self._queried:
            self.answer.invalidate()
            self.readings.invalidate()
        super().apply_change(change)

    def ask(
        self,
        call: Callable[[Any], T],
        then: Callable[[T], None],
        on_error: Callable[[GridctlError], None] | None = None,
    ) -> None:
        """In a replay, `call` gets the recording instead of a client."""
        if (player := getattr(self.app, "player", None)) and on_error:
            in_thread(self.app, partial(player.read, call), then, on_error)
        else:
            super().ask(call, then, on_error)

    def _answered(self) -> None:
        if self.is_current:
            self.show()

    def show(self) -> None:
        if (row := self.row) is not None:
            self._query(row)
        super().show()

    def _query(self, row: NodeRow) -> None:
        self._queried = self.picture
        now_s, replay = self.picture.t_unix_s, self.console.replaying
        source, news = f"{row.name}\n{replay}", (row.verdict, row.why, row.devices, row.incident, row.risk)
        if source != self._source:
            self._source, self.found = source, NodeDevices(node=row.name)
        details: Callable[..., NodeDetails] = _replayed_details if replay else _details
        devices: Callable[..., NodeDevices] = _replayed_devices if replay else _devices
        self.answer.refresh(source, partial(details, row), (news, now_s if replay else now_s // RISK_S))
        self.readings.refresh(source, partial(devices, row), (news, now_s if replay else now_s // READINGS_S))
        # The minutes before a node fell silent are the ones to look at, so they stay, marked as stale.
        if (new := self.readings.value) and not (new.problem and self.found.report.every_s):
            self.found = new

    def stale_reason(self) -> str:
        if self.console.lost:
            return self.answer.stale_reason
        if self.row is not None and self.row.silent_since_unix_s:
            since = self.picture.t_unix_s - self.row.silent_since_unix_s
            return f"STALE: node unreachable for {units.elapsed(since)}; showing its last known state"
        return ""

    @property
    def readings_problem(self) -> str:
        """Return why `found` is missing, incomplete or outdated, or ""."""
        problem = self.readings.value.problem if self.readings.value else ""
        kept = "STALE: " if problem and self.found.report.every_s else ""
        return short(self.readings.stale_reason or kept + problem, SENTENCE)

    @property
    def has_stale_readings(self) -> bool:
        """Return whether `found` is left from an earlier query."""
        if self.readings.value is None:
            return False
        is_kept = self.readings.value.problem and self.found.report.every_s
        return bool(self.readings.stale_reason or is_kept)

    def boxes(self) -> Iterator[list[Box]]:
        if self.row is None:
            yield [Box("Not found", [f"Node {short(self.path[0], WORD)} does not exist, or no longer does."])]
            return
        if why := self.stale_reason():
            yield [Box("Outdated", [short(why, SENTENCE)], tone="blind")]
        yield from self.boxes_of(self.row)

    def charts(self, device: str, figures: Sequence[Figure], height: int) -> Iterator[list[Box]]:
        """Yield a device's charts, three in a row."""
        across = 3 if self.line_width >= 72 else 1
        drawn = [
            chart(self.found, device, f, (self.line_width // across, height), self.ascii) for f in figures
        ]
        if self.has_stale_readings:
            drawn = [box._replace(stale=True, note="STALE") for box in drawn]
        yield from (drawn[at : at + across] for at in range(0, len(drawn), across))

    def assessed(self, title: str, section: Callable[[NodeDetails], Iterator[str]]) -> Box:
        """Return a box that needs the assessment; it is dimmed if the last query failed."""
        why, details = short(self.answer.stale_reason, SENTENCE), self.answer.value
        lines = [line.removeprefix("  ") for line in section(details)] if details else []
        return Box(title, ([why] if why else []) + lines, stale=bool(why))

    def findings(self, title: str, wanted: Callable[[str], bool]) -> Box:
        """Return the findings of the wanted devices."""

        def section(details: NodeDetails) -> Iterator[str]:
            yield from list(finding_lines([f for f in details.findings if wanted(f.device)])) or [
                "no findings"
            ]

        return self.assessed(title, section)

    def events(self, title: str, xids: Sequence[XidCount]) -> Box:
        """Return links to these Xids and to the node's incidents."""
        lines: list[Line] = []
        for seen in xids:
            rule = xid_rule(seen.xid)
            head = f"{clock(seen.last_unix_s)}  {short(seen.device, WORD)}  Xid {seen.xid:<3} x{seen.count}  "
            to = Subject("xid", f"{self.path[0]}/{seen.device.removeprefix('gpu:')}/{seen.xid}")
            lines.append(Link(toned(head, SEVERITY_TONES.get(rule.severity, "")) + rule.meaning, to))
        incidents = [incident for incident in self.picture.incidents if incident.node == self.path[0]]
        incidents.sort(key=lambda incident: (incident.state != "open", -incident.opened_unix_s))
        for one in incidents[:_INCIDENTS_MAX]:
            state, tone = ("OPEN", "bad") if one.state == "open" else (one.state, "dim")
            text = f"{clock(one.opened_unix_s)}  {one.id}  {state}  {one.severity}  {one.title}"
            lines.append(Link(toned(short(text, SENTENCE), tone), Subject("incident", one.id)))
        if len(incidents) > _INCIDENTS_MAX:
            lines.append(f"and {len(incidents) - _INCIDENTS_MAX} older")
        return Box(title, lines or [toned("none known", "dim")])

    def processes(self, devices: Sequence[str]) -> Box:
        """Return the processes on these GPUs."""
        listed = {name: self.found.readings(name).processes for name in devices}
        lines: list[Line] = [
            toned(
                f"{name.removeprefix('gpu:'):<4}{p.pid:>8}  {fitted(p.user or '?', 10)} "
                f"{fitted(p.name or '?', 15)}"
                f"{'?' if p.mem_used_mib is None else f'{p.mem_used_mib:,} MiB':>12}  {short(p.role, WORD)}",
                "",
            )
            for name, processes in listed.items()
            for p in processes or ()
        ]
        if lines:
            lines.insert(0, toned(f"GPU {'PID':>8}  {'USER':<11}{'NAME':<15}{'MEMORY':>12}  RANK", "dim"))
        if unknown := " ".join(name for name, processes in listed.items() if processes is None):
            lines.append("not recorded" if self.console.replaying else f"not listed for {unknown}")
        return Box("Processes", lines or ["none"], self.readings_problem, stale=bool(self.readings_problem))


def xid_rule(xid: int) -> XidRow:
    """Return what the built-in catalogue says of an Xid."""
    return xid_row(_catalogue(), xid)


def _details(row: NodeRow, client: "Client") -> NodeDetails:
    from gridctl.assess.outlook import NodeRisk

    incident = client.get("incident", row.incident, Incident) if row.incident else None
    findings = client.get("findings", row.name, list[ReportedFinding])
    risk = client.get("risk", row.name, NodeRisk)
    return NodeDetails(findings, risk.indices, risk.forecast, risk.choice, incident)


def _devices(row: NodeRow, client: "Client") -> NodeDevices:
    return client.get("devices", row.name, NodeDevices)


def _replayed_details(row: NodeRow, replay: "SeekableReplay") -> NodeDetails:
    findings = msgspec.convert(replay.findings(row.name), list[ReportedFinding], from_attributes=True)
    return NodeDetails(findings, *replay.risk(row.name, row.gpus))


def _replayed_devices(row: NodeRow, replay: "SeekableReplay") -> NodeDevices:
    return replay.devices(row.name, row.gpus)
