"""The rack view: its nodes, and bars that compare their GPUs. It needs no query."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from shlex import quote
from statistics import fmean

from textual.content import Content

from gridagent.common.plural import plural
from gridctl.model.display.live import NodeRow
from gridctl.tui.views.base import Subject
from gridctl.tui.views.columns import tone
from gridctl.tui.views.decision import SENTENCE, WORD
from gridctl.tui.views.hardware.boxes import FRAME_CELLS, Box, BoxView, Line, Link, toned
from gridctl.tui.views.hardware.charts import GPU_FIGURES, LETTER_TONES, Figure
from gridctl.tui.views.related import jobs_of
from gridctl.tui.widgets.plotting import area, stretched
from gridctl.tui.widgets.text import fitted, short

#: More than any real rack holds; a fleet without racks has all its nodes in one.
NODES_MAX = 80
NO_RACK = "no rack"
_LETTERS_MAX = 16


def rack_of(row: NodeRow) -> str:
    """Return the name of a node's rack, as the map shows it."""
    return row.rack or NO_RACK


class RackView(BoxView):
    """One rack."""

    name = "rack"
    BINDINGS = [*BoxView.BINDINGS]  # keys.toml knows only the bindings that a listed view declares itself

    def cli_command(self) -> str:
        return (
            f"gridctl topology --where {quote(f'rack={short(self.about, WORD)}')}"
            if self.about != NO_RACK
            else "gridctl topology"
        )

    def subject(self) -> Subject | None:
        return self.selected

    def above(self) -> tuple[str, str]:
        return "fleet", ""

    def neighbours(self) -> list[str]:
        return sorted(set(map(rack_of, self.picture.nodes.values())))

    def stale_reason(self) -> str:
        return self.console.lost and short(f"STALE: {self.console.lost}", SENTENCE)

    def boxes(self) -> Iterator[list[Box]]:
        rows = [row for row in self.picture.nodes.values() if rack_of(row) == self.about]
        if not rows:
            text = f"No node is in rack {self.about}. The racks: {', '.join(self.neighbours()) or 'none'}"
            yield [Box("Not found", [short(text, SENTENCE)])]
            return
        rows.sort(key=lambda row: (row.verdict != "faulty", row.verdict == "healthy", row.name))
        # A node that turns faulty moves up, and must not slip under the cursor before an action.
        self.chosen = self.chosen or Subject("node", rows[0].name)
        counts = Content(f"{plural(len(rows), 'node')}, {plural(sum(row.gpus for row in rows), 'GPU')}")
        for verdict, count in Counter(row.verdict for row in rows).items():
            counts += toned(f"   {count} {short(verdict, WORD)}", tone(verdict))
        lines: list[Line] = [counts, *_table(rows[:NODES_MAX])]
        if len(rows) > NODES_MAX:
            lines.append(f"and {len(rows) - NODES_MAX} more: see :nodes")
        title = short(f"Rack {self.about}", WORD) if rows[0].rack else "Nodes without a rack"
        yield [Box(title, lines, self.stale_reason() or "hottest GPU, total power, mean busy")]
        names = {row.name for row in rows}
        incidents = [
            Link(
                toned(short(f"{one.id}  {one.severity}  {one.title}", SENTENCE), "bad"),
                Subject("incident", one.id),
            )
            for one in self.picture.incidents
            if one.state == "open" and one.node in names
        ]
        yield [Box("Open incidents", incidents[:NODES_MAX] or [toned("none", "dim")])]
        if any(row.gpus for row in rows) and self.line_width >= 72:
            room = self.app.size.height - len(lines) - max(1, len(incidents)) - 9
            across, height = (1, (room - 5) // 3) if room >= 17 else (3, max(3, room))
            width = self.line_width // across - FRAME_CELLS
            bars = [self._bars(rows[:NODES_MAX], figure, width, height) for figure in GPU_FIGURES[:3]]
            yield from (bars[at : at + across] for at in range(0, len(bars), across))

    def _bars(self, rows: Sequence[NodeRow], figure: Figure, width: int, height: int) -> Box:
        """Return a bar for each GPU, in the table's order. Those of the selected node stand out."""
        chosen = self.chosen and self.chosen.name
        gpus = [(v, row.name == chosen) for row in rows for v in (*getattr(row, figure.name), None)][:-1]
        if not (known := [value for value, _ in gpus if value is not None]):
            return Box(figure.title, [toned("no readings", "dim")])
        marked = [at for at, mark in enumerate(stretched([mark for _, mark in gpus], width)) if mark]
        bars = area(stretched([v for v, _ in gpus], width), height, max(figure.top, *known), ascii=self.ascii)
        start, end = min(marked, default=0), max(marked, default=-1) + 1
        lines = [toned(line, "dim 50%").stylize("$accent", start, end) for line in bars]
        return Box(f"{figure.title} by GPU", lines, f"{min(known)} to {figure.text(max(known))}")


def _table(rows: Sequence[NodeRow]) -> Iterator[Line]:
    names = min(24, max(4, *(len(row.name) for row in rows)))
    gpus = min(_LETTERS_MAX, max(4, *(len(row.devices) for row in rows)))
    yield toned(f"  {'NODE':<{names}} VERDICT {'GPUS':<{gpus}}   TEMP   POWER  BUSY RISK  NOTE", "dim")
    for row in rows:
        letters = fitted(row.devices or "-", gpus)
        notes = (row.state if row.state != "ready" else "", row.spare and "spare", *jobs_of(row), row.why)
        line = Content.assemble(
            f"{fitted(row.name, names)} ",
            toned(fitted(row.verdict, 8), tone(row.verdict)),
            *(toned(letter, LETTER_TONES.get(letter, "")) for letter in letters),
            f"{_over(row.temp_c, max, '°C'):>7}{_over(row.power_w, sum, 'W'):>8}",
            f"{_over(row.util_pct, fmean, '%'):>6}{'?' if row.risk is None else row.risk:>5}  ",
            short("; ".join(filter(None, notes)), SENTENCE),
        )
        yield Link(line, Subject("node", row.name))


def _over(values: Sequence[int | None], combine: Callable[[list[int]], float], unit: str) -> str:
    known = [value for value in values if value is not None]
    return f"{combine(known):.0f} {unit}" if known else "?" if values else "-"
