"""One node in words: what it is, what is wrong with it and why, each of its GPUs as it was of late."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from shlex import quote
from typing import TYPE_CHECKING

from textual.content import Content

from gridctl.model.live import LETTERS, NodeRow
from gridctl.model.live_state import Picture
from gridctl.model.runs import Incident
from gridctl.tui.data.series import EVERY_S, FIGURES, GPUS_MAX, KEPT, NodeFigures
from gridctl.tui.data.times import clock, length
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.columns import tone
from gridctl.tui.views.decision import SENTENCE, WORD, Seen, choice_lines, seen_lines
from gridctl.tui.views.detail import Heading, PageView, dimmed
from gridctl.tui.views.incident import evidence_lines
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.plotting import sparkline
from gridctl.tui.widgets.text import fitted, short
from gridctl.tui.widgets.wrapping import table

if TYPE_CHECKING:
    from gridctl.assess.outlook import NodeRisk
    from gridctl.client.api import Client

_WORDS = {letter: word or "nothing found" for word, letter in LETTERS.items()}
_UNITS = {"temp_c": ("TEMP", "°C"), "power_w": ("POWER", "W"), "util_pct": ("BUSY", "%")}
#: What is lowest and highest in a sparkline: GPUs can be compared. Power: up to the most that one here took.
_SPANS = {"temp_c": (20.0, 100.0), "util_pct": (0.0, 100.0)}
_ROOMS = {"temp_c": 7, "power_w": 9, "util_pct": 7}
_SPARK_CELLS_MIN, _INCIDENTS_MAX = 6, 20
_GPU = ("gpu:", "pci:")  #: a GPU whose number is not known has its address
_LEAD = 20  #: number and letter of a GPU
#: What a risk rests on changes slowly; what is found shows in the row, and is asked for at once.
RISK_S = 30.0

Recent = Mapping[str, Sequence[Sequence[int | None]]]


@dataclass(frozen=True)
class Told:
    """What the controller says of a node when it is asked."""

    risk: "NodeRisk"
    findings: list[Seen]
    incident: Incident | None


class NodeView(PageView):
    """About the node that was opened."""

    name = "node"

    def __init__(self) -> None:
        super().__init__()
        self.answer: Answer[Told] = Answer(self, self.show)
        self.figures = NodeFigures()

    def twin(self) -> str:
        return f"gridctl nodes {quote(short(self.about, WORD))}"

    def subject(self) -> Subject | None:
        return Subject("node", self.about) if self.about in self.picture.nodes else None

    def told(self, change: Change) -> None:
        self._keep(change)
        if change.whole:
            self.answer.void()
        super().told(change)

    def _keep(self, change: Change) -> None:
        now_unix_s, nodes = change.now.t_unix_s, change.now.nodes
        if change.before.t_unix_s:
            self.figures.deaf(change.before.t_unix_s, now_unix_s)
        for name in nodes if change.nodes is None else change.nodes & nodes.keys():
            self.figures.take(nodes[name], now_unix_s)
        if change.nodes is None or len(nodes) < len(change.before.nodes):
            self.figures.keep(nodes)

    def old(self) -> str:
        row = self.picture.nodes.get(self.about)
        if self.console.lost:
            return self.answer.old
        if row is not None and row.silent_since_unix_s:
            since = self.picture.t_unix_s - row.silent_since_unix_s
            return f"OLD: the node does not answer, for {length(since)}; this is how it was last"
        return ""

    def show(self) -> None:
        if (row := self.picture.nodes.get(self.about)) is not None:
            at_once = (row.verdict, row.why, row.devices, row.incident, row.risk)
            self.answer.want(row.name, _call(row), (*at_once, self.picture.t_unix_s // RISK_S))
        super().show()

    def lines(self) -> list[str | Content]:
        row = self.picture.nodes.get(self.about)
        if row is None:
            return [f"There is no node {short(self.about, WORD)} (any more)."]
        lines: list[str | Content] = [*([self.old(), ""] if self.old() else [])]
        lines += _head(row, self.picture.t_unix_s, self.room)
        lines += ["", Heading(_gpus_title(row, self.picture.t_unix_s))]
        gpus = _gpus(row, self.figures.of(row, self.picture.t_unix_s), self.room, self.ascii)
        lines += dimmed(gpus) if row.stale_since_unix_s else gpus
        for title, section in self._asked(row):
            lines += ["", Heading(title), *section]
        its = _incidents(row.name, self.picture)
        return [*lines, "", Heading("Its incidents, open or of the last day"), *its]

    def _asked(self, row: NodeRow) -> Iterator[tuple[str, list[str | Content]]]:
        """What only the controller says; what it says no more is marked."""
        told = self.answer.value if self.answer.about == row.name else None
        for title, section in _SECTIONS.items():
            if told is None:
                yield title, [f"  {short(self.answer.old, SENTENCE)}"]
            elif self.answer.refused:
                yield title, [f"  {short(self.answer.old, SENTENCE)}", *dimmed(section(told))]
            else:
                yield title, list(section(told))


def _call(row: NodeRow) -> Callable[["Client"], Told]:
    def call(client: "Client") -> Told:
        from gridctl.assess.outlook import NodeRisk

        incident = client.one("incident", row.incident, Incident) if row.incident else None
        findings = client.one("findings", row.name, list[Seen])
        return Told(client.one("risk", row.name, NodeRisk), findings, incident)

    return call


def _head(row: NodeRow, now_unix_s: float, room: int) -> Iterator[str | Content]:
    """What it is; the verdict as loud as in the lists."""
    facts = [
        ("node", row.name),
        ("verdict", row.verdict),
        ("state", row.state + _since(row.silent_since_unix_s, now_unix_s)),
        ("why", row.why),
        ("rack", row.rack),
        ("incident", row.incident),
        ("risk", _index(row)),
        ("ranks", " ".join(row.ranks[:GPUS_MAX])),
        ("spare", row.spare),
        ("frozen", " ".join(row.frozen)),
        ("driver", row.driver),
        ("clock", f"{row.skew_s:+.1f} s beside the controller's" if row.skew_s else ""),
        ("samples", "none" + _since(row.stale_since_unix_s, now_unix_s) if row.stale_since_unix_s else ""),
    ]
    loud = f"bold ${tone(row.verdict) or 'foreground'}"
    for line in table([(name, short(text, SENTENCE)) for name, text in facts], room, 10):
        yield Content.styled(line, loud) if line.startswith("verdict:") else line


def _since(since_unix_s: float, now_unix_s: float) -> str:
    return f", for {length(now_unix_s - since_unix_s)}" if since_unix_s else ""


def _index(row: NodeRow) -> str:
    if row.risk is None:
        return "not assessed"
    likely = "" if row.p_24h is None else f"; a fault within 24 h: {row.p_24h:.2%}, from {row.basis}"
    return f"{row.risk} of 100{likely}"


def _gpus_title(row: NodeRow, now_unix_s: float) -> str:
    of_late = f"GPUs, the last {KEPT * EVERY_S / 60:.0f} min as far as this console has heard"
    stale = row.stale_since_unix_s or row.silent_since_unix_s
    return f"{of_late}: OLD, nothing is heard{_since(stale, now_unix_s)}" if stale else of_late


def _gpus(row: NodeRow, recent: Recent, room: int, ascii: bool) -> Iterator[str]:  # noqa: A002
    """A line for each; where that is too narrow for sparklines they stand below, a line for each figure."""
    if not row.devices:
        yield "Its GPUs are unknown."
        return
    width = min(KEPT, (room - _LEAD - sum(_ROOMS.values())) // len(FIGURES) - 1)
    beside = width >= _SPARK_CELLS_MIN
    spans = _SPANS | {"power_w": (0.0, _highest(recent["power_w"]))}
    cells = width if beside else max(1, min(KEPT, room - 8))
    titles = (f"{_UNITS[its][0]:>{_ROOMS[its]}}" + " " * ((width + 1) * beside) for its in FIGURES)
    yield f"{'GPU':<5}{'FOUND':<15}{''.join(titles)}".rstrip()
    for gpu, letter in enumerate(row.devices[:GPUS_MAX]):
        found = f"{gpu:<5}" + fitted(f"{letter} {_WORDS.get(letter, '')}", _LEAD - 5)
        figures = [_figure(getattr(row, its), gpu, _UNITS[its][1], _ROOMS[its]) for its in FIGURES]
        kept = {its: recent[its][gpu] if gpu < len(recent[its]) else [] for its in FIGURES}
        drawn = [sparkline(kept[its], cells, spans[its], ascii=ascii) for its in FIGURES]
        if beside:
            yield found + "".join(f"{f} {line}" for f, line in zip(figures, drawn, strict=True)).rstrip()
        else:
            yield found + "".join(figures)
            yield from (f"  {_UNITS[f][0]:<6}{line}".rstrip() for f, line in zip(FIGURES, drawn, strict=True))
    if len(row.devices) > GPUS_MAX:
        yield f"and {len(row.devices) - GPUS_MAX} more"


def _highest(kept: Sequence[Sequence[int | None]]) -> float:
    return float(max((value for one in kept for value in one if value is not None), default=0) or 1)


def _figure(values: Sequence[int | None], number: int, unit: str, room: int) -> str:
    value = values[number] if number < len(values) else None
    return f"{'-' if value is None else f'{value} {unit}':>{room}}"


def _on_gpus(told: Told) -> Iterator[str]:
    return _found([its for its in told.findings if its.device.startswith(_GPU)])


def _elsewhere(told: Told) -> Iterator[str]:
    return _found([its for its in told.findings if not its.device.startswith(_GPU)])


def _found(its: Sequence[Seen]) -> Iterator[str]:
    yield from seen_lines(its)
    if not its:
        yield "  nothing is found there"


def _risk(told: Told) -> Iterator[str]:
    """The index with its parts, the forecast, and what ought to be done."""
    risk = told.risk
    its = risk.forecast
    low, high = its.p_24h_range
    chances = f"within 1 h {its.p_1h:.2g}, 6 h {its.p_6h:.2g}, 24 h {its.p_24h:.2g}"
    yield f"  P(fault) {chances} (90 % range {low:.2g} to {high:.2g}; base rate {its.base_24h:.2g})"
    for index in risk.indices:
        yield f"  {short(index.device, WORD)}: {index.index} of 100"
        for part in index.parts:
            rule = f" ({short(part.rule, WORD)})" if part.rule else ""
            yield f"      takes {part.weight:.0%}: {short(part.what, SENTENCE)}{rule}"
    yield "  what ought to be done:"
    yield from choice_lines(risk.choice, risk.forecast.p_24h, risk.forecast.basis)


def _incident(told: Told) -> Iterator[str]:
    if (its := told.incident) is None:
        yield "  no incident is open about it"
        return
    yield f"  {short(its.id, WORD)}: {short(its.title, SENTENCE)}"
    who = short(its.acked_by, WORD) or "nobody"
    yield f"  in hand: {who}; assigned to: {short(its.assigned_to, WORD) or 'nobody'}"
    yield from evidence_lines(its)


_SECTIONS: dict[str, Callable[[Told], Iterator[str]]] = {
    "Why this verdict: findings": _on_gpus,
    "Ports, and the rest of the node": _elsewhere,
    "Risk": _risk,
    "Open incident and evidence": _incident,
}


def _incidents(node: str, picture: Picture) -> Iterator[str]:
    its = [incident for incident in picture.incidents if incident.node == node]
    its.sort(key=lambda incident: (incident.state != "open", -incident.opened_unix_s))
    for incident in its[:_INCIDENTS_MAX]:
        state = incident.state.upper() if incident.state == "open" else short(incident.state, WORD)
        told = f"{clock(incident.opened_unix_s)}  {short(incident.id, WORD)}  {short(state, WORD)}"
        yield f"  {told}  {short(incident.severity, WORD)}  {short(incident.title, SENTENCE)}"
    if len(its) > _INCIDENTS_MAX:
        yield f"  and {len(its) - _INCIDENTS_MAX} older ones"
    if not its:
        yield "  none"
