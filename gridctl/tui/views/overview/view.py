"""The overview: one verdict, then panels of jobs, the fleet, incidents, spares and maintenance."""

from functools import partial
from textwrap import wrap
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal

from gridagent.wire import StepEntry
from gridctl.model.live import JobRow
from gridctl.tui.data.series import JobPoint
from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.views.fleet_colours import groups
from gridctl.tui.views.overview import fleet_map, items
from gridctl.tui.views.overview.safety import TONES, Safety, headline, judge_jobs
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.heatmap import Group
from gridctl.tui.widgets.lines import Line, Lines
from gridctl.tui.widgets.panel import Panel

#: The panels, named after the view that each sums up, and what they say when empty.
_EMPTY = {
    "jobs": "No known jobs: start ranks with `gridagent exec --job NAME -- COMMAND`.",
    "fleet": "No nodes yet: `gridctl enroll NAME` prints what a node needs to join.",
    "incidents": "No open incident.",
    "spares": "None: run `gridagent park`.",
    "maintenance": "None known. Plan one with :planner",
}
_ASCII = str.maketrans("■▁▂▃▄▅▆▇█", "#____####")
_CHARTS_LINES = 34  #: a lower view has no room for charts


class OverviewView(View, can_focus=True):
    """Keeps the focus itself; its keys go to the active panel."""

    name = "overview"
    framed = False
    DEFAULT_CSS = """
    OverviewView Lines.verdict { height: 1; }
    OverviewView .fleet, OverviewView .charts { height: 3fr; }
    OverviewView .bottom { height: 30%; min-height: 4; max-height: 12; }
    OverviewView .incidents { width: 2fr; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("tab,l,right", "panel(1)", "next panel", id="overview.next"),
        Binding("shift+tab,h,left", "panel(-1)", "previous panel", id="overview.before"),
        Binding("j,down", "move(1)", "down", id="overview.down"),
        Binding("k,up", "move(-1)", "up", id="overview.up"),
        Binding("enter", "open", "open", id="overview.open"),
        Binding("r", "rack", "open the node's rack", id="overview.rack"),
    ]
    hints = {**View.hints, "overview.next": "panel", "overview.open": "open", "console.acts": "act"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self._active = "jobs"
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
            "incidents": Lines(lambda *size: self._draw("incidents", items.incidents(self.picture), *size)),
            "spares": Lines(lambda *size: self._draw("spares", items.spares(self.picture), *size)),
            "maintenance": Lines(
                lambda *size: self._draw("maintenance", items.maintenances(self.picture), *size)
            ),
        }
        self._panels = {
            name: Panel(name.title(), self._sheets[name], classes=name)
            for name in (*_EMPTY, "loss", "step_s")
        }
        self._panels[self._active].tone("accent")
        self._charts = Horizontal(self._panels["loss"], self._panels["step_s"], classes="charts")
        self._plotted: dict[str, tuple[object, list[Line]]] = {}

    def compose(self) -> ComposeResult:
        yield from (self._sheets["verdict"], self._panels["jobs"], self._charts, self._panels["fleet"])
        yield Horizontal(
            *(self._panels[name] for name in ("incidents", "spares", "maintenance")), classes="bottom"
        )

    def cli_command(self) -> str:
        return "gridctl " + self._active.replace("maintenance", "maintain list")

    def subject(self) -> Subject | None:
        return self._cursors.get(self._active)

    def subjects(self) -> list[Subject]:
        racks = (rack for rack in self._racks if Subject("rack", rack.title) == self.subject())
        return [Subject("node", name) for rack in racks for name in rack.nodes] or super().subjects()

    def open(self, about: str) -> None:
        self._show()

    def on_resize(self) -> None:
        self._show()

    def lost(self) -> None:
        self._show()

    def apply_change(self, change: Change) -> None:
        if self.is_current:
            self._show(
                remap=len(self._states) < self.size.height or change.touches("rack", *fleet_map.FIELDS)
            )

    def action_panel(self, by: int) -> None:
        """Activate the next or previous panel."""
        names = list(_EMPTY)
        self._panels[self._active].tone("")
        self._active = names[(names.index(self._active) + by) % len(names)]
        self._panels[self._active].tone("accent")
        self._show()
        self.console.show_footer()

    def action_move(self, by: int) -> None:
        """Move the active panel's cursor."""
        if subject := self.subject():
            listed = self._listed[self._active]
            self._cursors[self._active] = listed[(listed.index(subject) + by) % len(listed)]
            self._show()

    def action_open(self) -> None:
        """Open the selected item, or else the panel's own view."""
        subject = self.subject()
        if subject and (view := subject.kind.replace("maintenance", "window")) in self.console.views:
            self.console.go(view, subject.name)
        else:
            self.console.go(self._active)

    def action_rack(self) -> None:
        """Open the rack of the selected node."""
        if (subject := self.subject()) and subject.kind == "node" and subject.name in self.picture.nodes:
            self.console.command(f"rack {self.picture.nodes[subject.name].rack or 'no rack'}")

    def _show(self, remap: bool = True) -> None:
        picture, height = self.picture, self.size.height
        self._jobs = {Subject("job", pair[0].name): pair for pair in judge_jobs(picture)}
        self._steps = {job.name: self._steps[job.name] for job in picture.jobs if job.name in self._steps}
        if remap:
            self._racks = groups(picture.nodes.values())
            self._states = {name: fleet_map.node_state(row) for name, row in picture.nodes.items()}
        self._panels["jobs"].styles.height = 2 + 2 * max(1, min(len(self._jobs), height // 8))
        self._charts.display = height >= _CHARTS_LINES and bool(self._jobs)
        for name, sheet in self._sheets.items():
            if remap or name != "fleet":
                sheet.redraw()

    def _points(self, job: JobRow) -> list[JobPoint]:
        """Return the steps that the controller keeps, fetching them again now and then."""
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
        return (
            [[(text.translate(_ASCII), style) for text, style in line] for line in lines]
            if self.ascii
            else lines
        )

    def _select(self, panel: str, listed: list[Subject]) -> int:
        """Keep the cursor on its item while the list changes, and return its position."""
        cursor = self._cursors.get(panel)
        at = listed.index(cursor) if cursor and cursor in listed else 0
        self._listed[panel], self._cursors[panel] = listed, listed[at] if listed else None
        return at

    def _draw(self, panel: str, found: items.Items, width: int, height: int) -> list[Line]:
        at = self._select(panel, list(found))
        self._panels[panel].label(panel.title(), f"{at + 1} of {len(found)}" * bool(found))
        if not found:
            return [
                [(text, "dim")]
                for text in wrap(_EMPTY[panel] if self.picture.health else "No data yet.", width)
            ]
        blocks = list(found.values())
        page = max(1, height // len(blocks[at]))
        return [
            [(">" if (index, y, panel) == (at, 0, self._active) else " ", "accent bold"), *line]
            for index in range(len(blocks))[at // page * page :][:page]
            for y, line in enumerate(blocks[index])
        ]

    def _draw_verdict(self, width: int, height: int) -> list[Line]:
        word, why = headline(list(self._jobs.values()), self.picture)
        if self.console.lost or self.picture.health is None:
            word, why = "UNKNOWN", f"no current data: {self.console.lost or 'connecting'}"
        return [[(f" {word} ", f"{TONES[word]} bold reverse"), (f" {why}", "bold")]]

    def _draw_jobs(self, width: int, height: int) -> list[Line]:
        at, page = self._select("jobs", list(self._jobs)), max(1, height // 2)
        found: items.Items = {subject: [] for subject in self._jobs}
        for subject, (job, safety) in list(self._jobs.items())[at // page * page :][:page]:
            shown = Safety("UNKNOWN", "no current data") if self.console.lost else safety
            found[subject] = items.job_lines(job, shown, self.picture, self._points(job), width, self.ascii)
        return self._draw("jobs", found, width, height)

    def _draw_chart(self, figure: str, title: str, width: int, height: int) -> list[Line]:
        cursor = self._cursors.get("jobs") or next(iter(self._jobs), None)
        if cursor is None or cursor not in self._jobs:
            return []
        points = self._points(self._jobs[cursor][0])
        self._panels[figure].label(
            f"{title}: {cursor.name}", f"steps {points[0].step:,} to {points[-1].step:,}" if points else ""
        )
        key = (points, width, height, self.ascii)
        if figure not in self._plotted or self._plotted[figure][0] != key:
            lines = items.area_chart([getattr(p, figure) for p in points], width, height, figure == "step_s")
            self._plotted[figure] = (key, self._drawable(lines))
        return self._plotted[figure][1] if points else [[("No steps from the controller.", "dim")]]

    def _draw_fleet(self, width: int, height: int) -> list[Line]:
        legend = fleet_map.legend(self._states, width)
        room = max(1, height - len(legend))
        if len(self._states) <= room:
            nodes = {
                Subject("node", name): [fleet_map.node_line(row)] for name, row in self.picture.nodes.items()
            }
            return legend + self._draw("fleet", nodes, width, room)
        at = self._select("fleet", [Subject("rack", rack.title) for rack in self._racks])
        lines, share = fleet_map.rack_lines(
            self._racks, self._states, width, room, at if self._active == "fleet" else -1
        )
        scale = f"the worst of {share} nodes" if share > 1 else "a node"
        self._panels["fleet"].label("Fleet", f"rack {at + 1} of {len(self._racks)}; a mark is {scale}")
        return legend + lines
