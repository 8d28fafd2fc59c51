"""The node view: its facts, each GPU's recent readings, its findings and their evidence."""

from collections.abc import Iterator
from shlex import quote

from textual.content import Content

from gridctl.model.display import units
from gridctl.model.display.live import NodeRow
from gridctl.tui.views.base import Subject
from gridctl.tui.views.columns import tone
from gridctl.tui.views.decision import SENTENCE, WORD, choice_lines
from gridctl.tui.views.hardware.base import NodeDetails, NodePartView
from gridctl.tui.views.hardware.boxes import FRAME_CELLS, WIDE_CELLS, Box
from gridctl.tui.views.hardware.charts import GPU_FIGURES, GPUS_MAX, HOST_FIGURES, gpu_table, span_text
from gridctl.tui.views.hardware.rack import rack_of
from gridctl.tui.views.incident import evidence_lines
from gridctl.tui.widgets.text import short, table

_GPU = ("gpu:", "pci:")  #: a GPU whose number is unknown is named by its PCI address


class NodeView(NodePartView):
    """One node."""

    name = "node"

    def cli_command(self) -> str:
        return f"gridctl nodes {quote(short(self.about, WORD))}"

    def above(self) -> tuple[str, str]:
        return ("rack", rack_of(self.row)) if self.row else ("fleet", "")

    def neighbours(self) -> list[str]:
        return sorted(self.picture.nodes, key=lambda name: (self.picture.nodes[name].rack, name))

    def boxes_of(self, row: NodeRow) -> Iterator[list[Box]]:
        wide = self.line_width >= WIDE_CELLS
        facts = _head(row, self.picture.t_unix_s, self.line_width // (1 + wide) - FRAME_CELLS)
        title, rack = short(f"Node {row.name}", WORD), short(row.rack and f"rack {row.rack}", WORD)
        head, risk = Box(title, list(facts), rack, tone(row.verdict)), self.assessed("Risk", _risk)
        host = list(self.charts("node", HOST_FIGURES, max(3, self.app.size.height // 8)))
        host = host if "node" in self.found.report.devices else []
        if row.devices:
            processes = self.processes([f"gpu:{n}" for n in range(min(len(row.devices), GPUS_MAX))])
            yield [head, processes] if wide else [head]
            yield [self._gpus(row)]
            if wide and self.found.report.every_s:
                yield from self.charts(f"gpu:{self._charted(row)}", GPU_FIGURES, 5)
            yield [self.events("Xids and incidents", self.found.report.xids)]
            yield from self.beside(
                self.findings("Why this verdict: findings", lambda device: device.startswith(_GPU)),
                self.findings("Ports, and the rest of the node", lambda device: not device.startswith(_GPU)),
            )
            yield from host if wide else [[processes], *host]
        else:
            yield [head]
            yield from host
            events = self.events("Incidents", self.found.report.xids)
            yield from self.beside(self.findings("Why this verdict: findings", lambda device: True), events)
        if row.incident and not self.console.replaying:
            yield from self.beside(risk, self.assessed("Open incident and evidence", _incident))
        else:
            yield [risk]

    def open(self, about: str) -> None:
        fresh = about != self.about
        super().open(about)
        if fresh and self.row:
            self.chosen = Subject("gpu", f"{about}/{_worst_gpu(self.row)}")
            self.show()

    def _charted(self, row: NodeRow) -> int:
        chosen = self.chosen
        return int(chosen.name.rpartition("/")[2]) if chosen and chosen.kind == "gpu" else _worst_gpu(row)

    def _gpus(self, row: NodeRow) -> Box:
        stale = row.stale_since_unix_s or row.silent_since_unix_s
        state = f"STALE, no data{_since(stale, self.picture.t_unix_s)}" if stale else span_text(self.found)
        lines = list(gpu_table(row, self.found, self.line_width, self.ascii))
        return Box(f"GPUs, {state}" if state else "GPUs", lines, self.readings_problem, stale=bool(stale))


def _worst_gpu(row: NodeRow) -> int:
    return next((row.devices.index(letter) for letter in "fcw?" if letter in row.devices), 0)


def _hardware(row: NodeRow) -> str:
    if not row.devices:
        return "unknown" if row.state in ("unknown", "unreachable") else "none found"
    return ", ".join(filter(None, (row.gpu_model, row.driver and f"driver {row.driver}")))


def _head(row: NodeRow, now_unix_s: float, total_width: int) -> Iterator[str | Content]:
    """Yield the node's facts, with the verdict highlighted as in the lists."""
    facts = [
        ("verdict", row.verdict),
        ("state", row.state + _since(row.silent_since_unix_s, now_unix_s)),
        ("why", row.why.partition("unmonitored: ")[0].removesuffix("; ") if row.unmonitored else row.why),
        ("coverage", row.unmonitored and f"unmonitored: {row.unmonitored}"),
        ("incident", row.incident),
        ("risk", _index(row)),
        ("ranks", " ".join(row.ranks[:GPUS_MAX])),
        ("spare", row.spare),
        ("frozen", " ".join(row.frozen)),
        ("GPUs", _hardware(row)),
        ("sources", " ".join(row.sources)),
        *(("not read", why) for why in row.failed_sources if why not in row.unmonitored),
        ("last test", row.tested),
        ("pacing", row.pacing),
        ("clock", f"{row.skew_s:+.1f} s relative to the controller" if row.skew_s else ""),
        ("samples", "none" + _since(row.stale_since_unix_s, now_unix_s) if row.stale_since_unix_s else ""),
    ]
    style = f"bold ${tone(row.verdict) or 'foreground'}"
    for line in table([(name, short(text, SENTENCE)) for name, text in facts], total_width, 10):
        yield Content.styled(line, style) if line.startswith("verdict:") else line


def _since(since_unix_s: float, now_unix_s: float) -> str:
    return f", for {units.elapsed(now_unix_s - since_unix_s)}" if since_unix_s else ""


def _index(row: NodeRow) -> str:
    if row.risk is None:
        return "not assessed"
    likely = "" if row.p_24h is None else f"; a fault within 24 h: {row.p_24h:.2%}, from {row.basis}"
    return f"{row.risk} of 100{likely}"


def _risk(details: NodeDetails) -> Iterator[str]:
    """Yield the risk index with its components, the forecast, and the recommendation."""
    forecast = details.forecast
    low, high = forecast.p_24h_range
    chances = f"within 1 h {forecast.p_1h:.2g}, 6 h {forecast.p_6h:.2g}, 24 h {forecast.p_24h:.2g}"
    yield f"  P(fault) {chances} (90 % range {low:.2g} to {high:.2g}; base rate {forecast.base_24h:.2g})"
    for index in details.indices:
        yield f"  {short(index.device, WORD)}: {index.index} of 100"
        for part in index.parts:
            rule = f" ({short(part.rule, WORD)})" if part.rule else ""
            yield f"      weight {part.weight:.0%}: {short(part.what, SENTENCE)}{rule}"
    if details.choice is None:
        yield "  by the built-in rates: a recording lacks the fleet's earlier faults"
        return
    yield "  recommended action:"
    yield from choice_lines(details.choice, forecast.p_24h, forecast.basis)


def _incident(details: NodeDetails) -> Iterator[str]:
    if (incident := details.incident) is None:
        yield "  no open incident"
        return
    yield f"  {short(incident.id, WORD)}: {short(incident.title, SENTENCE)}"
    who = short(incident.acked_by, WORD) or "nobody"
    yield f"  acknowledged by: {who}; assigned to: {short(incident.assigned_to, WORD) or 'nobody'}"
    yield from evidence_lines(incident)
