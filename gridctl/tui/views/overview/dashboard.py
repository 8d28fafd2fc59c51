"""Draw the overview: one verdict, then panels of jobs, the fleet, incidents, spares and maintenance."""

from functools import partial
from textwrap import wrap

from textual.app import ComposeResult
from textual.containers import Horizontal
from textual.geometry import Region

from gridagent.wire import StepEntry
from gridctl.model.display.live import JobRow
from gridctl.tui.data.series import JobPoint, JobPoints
from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.views.fleet_colours import groups
from gridctl.tui.views.overview import fleet_map, gpus, items
from gridctl.tui.views.overview.safety import Safety, headline, judge_jobs
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.heatmap import Group
from gridctl.tui.widgets.lines import Line, Lines, tiled
from gridctl.tui.widgets.panel import Panel

#: The panels, named after the view that each sums up, and what they say when empty.
PANELS = {
    "jobs": "No known jobs: start one with `gridctl launch -- COMMAND`.",
    "fleet": "No nodes yet: `gridctl enroll NAME` prints what a node needs to join. "
    "To look around a simulated fleet first, run `gridctl tui --demo`.",
    "incidents": "No open incident.",
    "attention": "No node needs attention.",
    "spares": "None: run `gridagent park`.",
    "maintenance": "None known. Plan one with :planner",
}
_BOTTOM = ("incidents", "attention", "spares", "maintenance")
_CHART_LINES, _WIDE_CELLS = 7, 110
#: Beyond `_SMALL_NODES`, readings are summed only this often. A change of state is drawn at once.
_READINGS_S, _SMALL_NODES = 10, 64


class Dashboard(View):
    """The panels and their cursors. Lists take the lines that they need, and charts the rest."""

    framed = False
    DEFAULT_CSS = """
    Dashboard Lines.verdict { height: 1; }
    Dashboard .incidents, Dashboard .attention { width: 2fr; }
    """

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self._active = "jobs"
        self._verdict_lines = 1
        self._listed: dict[str, list[Subject]] = {}
        self._cursors: dict[str, Subject | None] = {}
        self._jobs: dict[Subject, tuple[JobRow, Safety]] = {}
        self._steps: dict[str, Answer[list[JobPoint]]] = {}
        self._racks: list[Group] = []
        self._states: dict[str, str] = {}
        self._sheets = {
            "verdict": Lines(self._draw_verdict, "verdict"),
            "jobs": Lines(self._draw_jobs),
            "loss": Lines(partial(self._draw_chart, "loss", "Loss")),
            "step_s": Lines(partial(self._draw_chart, "step_s", "Step time (s)")),
            "fleet": Lines(lambda *size: self._drawable(self._draw_fleet(*size))),
            **{name: Lines(partial(self._draw_list, name)) for name in _BOTTOM},
            **{name: Lines(partial(self._draw_histogram, name)) for name in gpus.FIGURES},
        }
        self._panels = {
            name: Panel(name.title(), sheet, classes=name)
            for name, sheet in self._sheets.items()
            if name != "verdict"
        }
        self._charts, self._histograms, self._bottom = (
            Horizontal(*(self._panels[name] for name in names))
            for names in (("loss", "step_s"), gpus.FIGURES, _BOTTOM)
        )
        self._plotted: dict[str, tuple[object, list[Line]]] = {}
        self._places: dict[str, list[tuple[Region, Subject]]] = {}
        self._items: dict[str, items.Items] = {}
        self._replayed: dict[str, JobPoints] = {}

    def compose(self) -> ComposeResult:
        yield from (self._sheets["verdict"], self._panels["jobs"], self._charts)
        yield from (self._panels["fleet"], self._histograms, self._bottom)

    def open(self, about: str) -> None:
        self._show()

    def on_resize(self) -> None:
        self._show()

    def lost(self) -> None:
        self._show()

    def apply_change(self, change: Change) -> None:
        before, now = change.before, change.now
        if self.console.replaying:
            kept = self._replayed if now.t_unix_s >= before.t_unix_s else {}
            self._replayed = {job.name: kept.get(job.name) or JobPoints(now.t_unix_s) for job in now.jobs}
            for job in now.jobs:
                self._replayed[job.name].record(job, now.t_unix_s)
        if self.is_current:
            self._show(
                remap=len(now.nodes) <= _SMALL_NODES
                or now.t_unix_s // _READINGS_S != before.t_unix_s // _READINGS_S
                or change.touches("rack", *fleet_map.FIELDS)
            )

    def _show(self, remap: bool = True) -> None:
        picture, before, jobs = self.picture, self._items, len(self._jobs)
        self._jobs = {Subject("job", pair[0].name): pair for pair in judge_jobs(picture)}
        self._steps = {job.name: self._steps[job.name] for job in picture.jobs if job.name in self._steps}
        if remap:
            self._racks = groups(picture.nodes.values())
            self._states = {name: fleet_map.node_state(row) for name, row in picture.nodes.items()}
        self._items = {
            "incidents": items.incidents(picture),
            "attention": items.attention(picture, self._states) if remap else before.get("attention", {}),
            "spares": items.spares(picture),
            "maintenance": items.maintenances(picture),
        }
        verdict_lines = len(self._draw_verdict(*self.size))
        has_wrapped = verdict_lines != self._verdict_lines
        self._verdict_lines = verdict_lines
        if remap or has_wrapped or self._items != before or len(self._jobs) != jobs:
            self._share_lines(*self.size)
            for name, sheet in self._sheets.items():
                if remap or name not in ("fleet", *gpus.FIGURES):
                    sheet.redraw()
        else:
            self._sheets["verdict"].redraw()
            self._redraw_jobs()

    def _share_lines(self, width: int, height: int) -> None:
        for name in _BOTTOM:  # on a narrow screen, an empty panel gives up its room
            has_room = width >= _WIDE_CELLS or (name != "attention" and bool(self._items[name]))
            self._panels[name].display = has_room or self._active == name
        for name in PANELS:
            self._panels[name].tone("accent" if name == self._active else "")
        lengths = [
            sum(map(len, self._items[name].values())) for name in _BOTTOM if self._panels[name].display
        ]
        jobs = 2 + 2 * max(1, min(len(self._jobs), height // 8))
        bottom = 2 + max(2, min(max(lengths), height // 7)) if lengths else 0
        left = max(3, height - self._verdict_lines - jobs - bottom)
        least = _CHART_LINES if self._jobs else 0
        fleet = self._fleet_lines(width - 2, left * 2 // 3 if least and left >= 2 * least else left)
        histograms = gpus.BINS + 2 if self._states and left - fleet >= gpus.BINS + 2 + least else 0
        rest = left - fleet - histograms
        charts = rest if 0 < least <= rest else 0
        for widget, lines in (
            (self._sheets["verdict"], self._verdict_lines),
            (self._panels["jobs"], jobs),
            (self._charts, charts),
            (self._panels["fleet"], fleet + rest - charts),
            (self._histograms, histograms),
            (self._bottom, bottom),
        ):
            widget.display, widget.styles.height = lines > 0, lines

    def _card_grid(self, width: int, height: int) -> tuple[int, int] | None:
        if len(self._states) > _SMALL_NODES:
            return None
        most = max((row.gpus for row in self.picture.nodes.values()), default=0)
        return gpus.card_grid(len(self._states), max(1, most), width, height)

    def _fleet_lines(self, width: int, most: int) -> int:
        """Return the lines that the fleet's panel can fill, of `most`."""
        if not self._states:
            return most
        around = 2 + len(fleet_map.legend(self._states, width))
        room = max(1, most - around)
        if grid := self._card_grid(width, room):
            return around + -(-len(self._states) // grid[0]) * grid[1]
        return min(most, around + -(-len(self._racks) // fleet_map.rack_columns(self._racks, width, room)[1]))

    def _points(self, job: JobRow) -> list[JobPoint]:
        """Return the steps that the controller keeps, fetching them again now and then."""
        if self.console.replaying:
            return list(self._replayed[job.name].points) if job.name in self._replayed else []
        if job.name not in self._steps:
            self._steps[job.name] = Answer(self, self._redraw_jobs)
        answer = self._steps[job.name]
        answer.refresh(
            job.name,
            lambda client: [
                JobPoint(e.t_unix_s, e.step, e.loss, e.step_s or None)
                for e in client.get("steps", job.name, list[StepEntry])
            ],
            job.epoch,
            job.step,
        )
        return [] if answer.refused else answer.value or []

    def _redraw_jobs(self) -> None:
        for name in ("jobs", "loss", "step_s"):
            self._sheets[name].redraw()

    def _drawable(self, lines: list[Line]) -> list[Line]:
        return items.in_ascii(lines) if self.ascii else lines

    def _select(self, panel: str, listed: list[Subject]) -> int:
        """Keep the cursor on its item while the list changes, and return its position."""
        cursor = self._cursors.get(panel)
        at = listed.index(cursor) if cursor and cursor in listed else 0
        self._listed[panel], self._cursors[panel] = listed, listed[at] if listed else None
        return at

    def _draw_list(self, panel: str, width: int, height: int) -> list[Line]:
        return self._draw(panel, self._items.get(panel, {}), width, height)

    def _draw_histogram(self, figure: str, width: int, height: int) -> list[Line]:
        self._panels[figure].label(gpus.FIGURES[figure][0], "STALE" if self.console.lost else "")
        return self._drawable(gpus.histogram(self.picture.nodes.values(), figure, width))

    def _why_empty(self, panel: str) -> str:
        if (health := self.picture.health) is None:
            return "No data yet."
        is_history = health.why_read_only and not self.picture.nodes and panel in ("jobs", "fleet")
        return f"{health.why_read_only}." if is_history else PANELS[panel]

    def _draw(
        self, panel: str, found: items.Items, width: int, height: int, columns: int = 1, top: int = 0
    ) -> list[Line]:
        """Return the page of items with the cursor, and note their places, which begin at line `top`."""
        at = self._select(panel, list(found))
        title = self._fleet_title() if panel == "fleet" else panel.title()
        self._panels[panel].label(title, f"{at + 1} of {len(found)}" if found else "")
        self._places[panel] = []
        if not found:
            return [[(text, "dim")] for text in wrap(self._why_empty(panel), width)]
        blocks = list(found.items())
        tall, cells = len(blocks[at][1]), width // columns
        page = max(1, height // tall) * columns
        shown = dict(blocks[at // page * page :][:page])
        for index, subject in enumerate(shown):
            row, column = divmod(index, columns)
            self._places[panel].append((Region(column * cells, top + row * tall, cells, tall), subject))
        return tiled(list(shown.values()), columns, cells, at % page if panel == self._active else None)

    def _verdict(self) -> Safety:
        if self.console.lost or self.console.ended or self.picture.health is None:
            return self._without_data(f"no current data: {self.console.lost or 'connecting'}")
        return headline(list(self._jobs.values()), self.picture)

    def _draw_verdict(self, width: int, height: int) -> list[Line]:
        return items.verdict_lines(self._verdict(), width)

    def _without_data(self, why: str) -> Safety:
        """Return the verdict while no updates arrive."""
        if self.console.ended:
            return Safety("ENDED", self.console.ended)
        return Safety("UNKNOWN", why)

    def _draw_jobs(self, width: int, height: int) -> list[Line]:
        at, page = self._select("jobs", list(self._jobs)), max(1, height // 2)
        found: items.Items = {subject: [] for subject in self._jobs}
        for subject, (job, safety) in list(self._jobs.items())[at // page * page :][:page]:
            shown = self._without_data("no current data") if self.console.lost else safety
            found[subject] = items.job_lines(job, shown, self.picture, self._points(job), width, self.ascii)
        return self._draw("jobs", found, width, height)

    def _draw_chart(self, figure: str, title: str, width: int, height: int) -> list[Line]:
        cursor = self._cursors.get("jobs") or next(iter(self._jobs), None)
        if cursor is None or cursor not in self._jobs:
            return []
        points = self._points(self._jobs[cursor][0])
        self._panels[figure].label(f"{title}: {cursor.name}")
        key = (points, width, height, self.ascii)
        if figure not in self._plotted or self._plotted[figure][0] != key:
            self._plotted[figure] = (key, items.line_chart(points, figure, width, height, self.ascii))
        return self._plotted[figure][1]

    def _fleet_title(self) -> str:
        rows = list(self.picture.nodes.values())
        (count, use, power, hottest), total = gpus.summary(rows), sum(row.gpus for row in rows)
        if not count or self.console.lost:
            return "Fleet"
        counted = f"{count:,}" + (f" of {total:,}" if total > count else "")
        return f"Fleet: {counted} GPUs, use {use.strip()}, {power.strip()}, hottest {hottest.strip()}"

    def _draw_fleet(self, width: int, height: int) -> list[Line]:
        if not self._states:
            return self._draw("fleet", {}, width, height)
        legend, nodes = fleet_map.legend(self._states, width), self.picture.nodes
        room = max(1, height - len(legend))
        if grid := self._card_grid(width, room):
            columns, tall = grid
            cards = {
                Subject("node", name): gpus.card(row, width // columns - 1, tall)
                for name, row in nodes.items()
            }
            return legend + self._draw("fleet", cards, width, room, columns, len(legend))
        return legend + self._draw_racks(width, room, len(legend))

    def _draw_racks(self, width: int, height: int, top: int) -> list[Line]:
        racks, nodes = self._racks, self.picture.nodes
        at = self._select("fleet", [Subject("rack", rack.title) for rack in racks])
        title, columns = fleet_map.rack_columns(racks, width, height)
        cells, page, cursor = width // columns, columns * height, at if self._active == "fleet" else -1
        notes = []
        if cells - title - gpus.SUMMARY_CELLS >= max(len(rack.nodes) for rack in racks):
            notes = [
                " ".join(gpus.summary([nodes[n] for n in rack.nodes if n in nodes])[1:]) + "    "
                for rack in racks
            ]
        lines, share = fleet_map.rack_lines(racks, self._states, width, height, cursor, notes)
        self._places["fleet"] = [
            (Region(index // height * cells, top + index % height, cells, 1), subject)
            for index, subject in enumerate(self._listed["fleet"][max(0, cursor) // page * page :][:page])
        ]
        scale = f"the worst of {share} nodes" if share > 1 else "a node"
        if notes:
            scale += "; GPU use, power, hottest"
        self._panels["fleet"].label(self._fleet_title(), f"rack {at + 1} of {len(racks)}; a mark is {scale}")
        return lines
