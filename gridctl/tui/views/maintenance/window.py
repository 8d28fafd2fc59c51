"""One maintenance: its timeline, the node under the cursor, and the next key to press."""

from collections.abc import Iterator
from operator import attrgetter
from shlex import quote
from typing import TYPE_CHECKING, ClassVar

from rich.segment import Segment
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content
from textual.widgets import Static

from gridctl.actions.maintenance import maintain, swap_doubt
from gridctl.model.maintenance import ACTIVE, OUT, Maintenance, MaintenanceEntry
from gridctl.tui.views.base import Subject, View
from gridctl.tui.views.fetched import FetchedView
from gridctl.tui.views.maintenance import schedule, wording
from gridctl.tui.views.maintenance.guide import Advice, Guide
from gridctl.tui.views.maintenance.schedule import Axis, Lane
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table
from gridctl.tui.widgets.text import fitted

_TONES = {"swap": "accent", "drain": "dim", "work": "warn", "test": "good", "return": "accent"}
#: What is drawn -> its symbol, and its symbol in ASCII.
_SYMBOLS = {"work": "░-", "test": "▒=", "now": "│|", "end": "┃#"}
#: From this width on there is room for all columns.
WIDE_CELLS = 140
_COLUMNS_CELLS_MIN = 44

if TYPE_CHECKING:
    from gridctl.client.api import Client

_TALL_LINES = 32


def _spares(entry: MaintenanceEntry) -> str:
    """Return the spares that the node's ranks went to or are going to, or else how many they need."""
    if targets := {
        node for swap in entry.swaps if swap.state in ("running", "done") for node in swap.targets
    }:
        return ",".join(sorted(targets))
    return f"needs {entry.ranks}" if entry.ranks else "-"


COLUMNS: tuple[Column[Lane], ...] = (
    Column("node", "NODE", attrgetter("entry.node"), column_width=10, share=1, pinned=True),
    Column("rack", "RACK", lambda lane: lane.entry.rack or None, column_width=6, wide=True),
    Column("jobs", "JOBS", lambda lane: ",".join(lane.entry.jobs) or None, column_width=8, share=1),
    Column("spares", "SPARES", lambda lane: _spares(lane.entry), column_width=8),
    Column("work", "WORK", attrgetter("entry.work"), column_width=7, wide=True),
    Column("step", "STEP", attrgetter("status"), column_width=11, tone=attrgetter("tone")),
)


class Timeline(Table[Lane]):
    """What has happened is a solid bar with the step's name; what is forecast is shaded."""

    _axis = Axis()
    _moments: tuple[tuple[str, float], ...] = ()

    def scale(self, axis: Axis, **moments_unix_s: float) -> None:
        """Set the time that is drawn, and the moments (`now`, `end`) that get a vertical line."""
        if (wanted := (axis, tuple(moments_unix_s.items()))) != (self._axis, self._moments):
            self._axis, self._moments = wanted
            self._restyle()

    def legend(self) -> str:
        """Return what the symbols mean."""
        symbols = {name: both[self.ascii] for name, both in _SYMBOLS.items()}
        return "solid: steps so far  {work} work, {test} test to come  {now} now  {end} window ends".format(
            **symbols
        )

    def _columns_cells(self, width: int) -> int:
        return min(width, max(_COLUMNS_CELLS_MIN + (16 if self.wide else 0), width * 2 // 5))

    def _heading(self, width: int) -> str:
        left = self._columns_cells(width)
        return super()._heading(left) + self._axis.ruler(width - left, _SYMBOLS["now"][self.ascii])

    def _row(self, key: str, width: int) -> list[Segment]:
        left = self._columns_cells(width)
        return [*super()._row(key, left), *self._bars(self._order.row(key), width - left)]

    def _bars(self, lane: Lane, width: int) -> Iterator[Segment]:
        if not lane.spans:
            yield Segment(fitted(lane.entry.why, width), self._style(lane.tone))
            return
        lines = {self._axis.cell(t, width): _SYMBOLS[name][self.ascii] for name, t in self._moments}
        at = 0
        for span, cells in self._axis.runs(lane.spans, width):
            if span is None:
                yield Segment("".join(lines.get(x, " ") for x in range(at, at + cells)), self._style("dim"))
            elif span.forecast:
                yield Segment(_SYMBOLS[span.step][self.ascii] * cells, self._style(_TONES[span.step]))
            else:
                label = span.step if cells >= len(span.step) else span.step[0]
                yield Segment(label.center(cells), self._style(_TONES[span.step], ("cursor",)))
            at += cells


class WindowView(FetchedView):
    """The cursor follows the work until the operator moves it."""

    BLANK = False
    DEFAULT_CSS = """
    WindowView #terms { height: 4; padding: 0 1; }
    WindowView #terms Static { text-wrap: nowrap; text-overflow: ellipsis; }
    WindowView > Horizontal { height: auto; }
    WindowView > Horizontal > Panel { height: auto; min-height: 5; max-height: 7; padding: 0 1; }
    WindowView.tall > Horizontal > Panel { height: 30vh; max-height: 30vh; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("c", "change('apply')", "Confirm the plan", id="window.apply"),
        Binding("d", "done", "Mark manual work as done", id="window.done"),
        Binding("P", "pause_or_resume", "Pause or resume", id="window.pause"),
        Binding("r", "replan", "Change the plan, or replan the rest", id="window.replan"),
        Binding("X", "change('cancel')", "Cancel the maintenance", id="window.cancel"),
        Binding("Q", "app.view('quarantined')", "Quarantined nodes", id="window.quarantine"),
    ]
    name, shown, key = "window", COLUMNS, attrgetter("entry.node")
    hints = {**View.hints, "console.filter": "filter", "console.back": "back"}
    refresh_s = 0.5
    table: Timeline
    answer: Maintenance | None

    def __init__(self) -> None:
        super().__init__()
        self.table = Timeline(COLUMNS, type(self).key, stale=self._is_stale)
        #: Plans that the controller has not stored, each with the reason, by id.
        self.previews: dict[str, tuple[Maintenance, str]] = {}
        self._doubts: dict[str, str | None] = {}  #: see `wording.advice`
        self._texts = {name: Static() for name in ("terms", "node", "events")}
        self._panels = {name: Panel("", text, id=name) for name, text in self._texts.items()}
        self._timeline, self._guide = Panel("Timeline", self.table), Guide(self)
        self._followed = ""  #: the node to which the view itself last moved the cursor

    def compose(self) -> ComposeResult:
        yield self._panels["terms"]
        yield self._timeline
        yield Horizontal(self._panels["node"], self._panels["events"])
        yield self._guide

    def on_resize(self) -> None:
        self.table.wide = self._panels["events"].display = self.app.size.width >= WIDE_CELLS
        self.set_class(self.app.size.height >= _TALL_LINES, "tall")

    def cli_command(self) -> str:
        return f"gridctl maintain show {quote(self.about)}"

    def subject(self) -> Subject | None:
        if self.answer is None or self.about in self.previews:
            return None
        return Subject("maintenance", self.answer.id, self.answer.only_node, self.answer.digest)

    def follows(self, result: object) -> bool:
        """Return whether an action's result is the maintenance that is shown."""
        return isinstance(result, Maintenance) and result.id == self.about

    def fetch(self, client: "Client") -> Maintenance:
        preview = self.previews.get(self.about)
        return preview[0] if preview else maintain(client, "show", id=self.about)

    def rows_of(self, answer: Maintenance) -> list[Lane]:
        return schedule.lanes(answer, self.picture.t_unix_s)

    def empty_text(self) -> str:
        """The guide says why there is no answer."""
        return super().empty_text() if self.table.rows else ""

    def lost(self) -> None:
        self._show()

    def opened(self, row: Lane) -> None:
        """Open the node's newest swap, or else the node."""
        entry = row.entry
        self.open_subject(Subject("run", entry.swaps[-1].run) if entry.swaps else Subject("node", entry.node))

    def on_table_moved(self, _: Timeline.Moved) -> None:
        self._show_node()

    def action_change(self, verb: str) -> None:
        """Start an action on the maintenance."""
        if self.subject():
            self.console.command(f"{verb} {quote(self.about)}")
        else:
            self.console.say(f"{verb}: no stored maintenance is shown")

    def action_pause_or_resume(self) -> None:
        """Pause the maintenance, or resume it if it is paused."""
        self.action_change("resume" if self.answer and self.answer.state == "paused" else "pause")

    def action_replan(self) -> None:
        """Open the form on this maintenance's terms."""
        self.console.go("planner", f"replan {self.about}")

    def action_done(self) -> None:
        """Mark the work as done on the node under the cursor, or on the only one that waits for it."""
        ready = [lane.entry.node for lane in self.table.rows if lane.entry.awaits_person]
        node = ready[0] if len(ready) == 1 else self.table.cursor
        if node in ready:
            self.console.command(f"done {quote(node)} {quote(self.about)}")
        else:
            self.console.say(
                "move the cursor to a node marked YOUR TURN" if ready else "no node waits for manual work"
            )

    def _show(self) -> None:
        super()._show()
        found = None if self.console.replaying else self.answer
        if found is None:
            self._followed = ""
            self._fill("terms", f"Maintenance {self.about}", [])
            self._fill("events", "Events", [])
        else:
            self._show_maintenance(found)
        self._show_node()
        why_stale = "this is a replay" if self.console.replaying else self.console.lost or self.error
        if found is None or why_stale:
            text = f"Its present state is unknown: {why_stale or 'no answer yet'}"
            self._guide.show(Advice(text, {"view.maintenance": "all windows"}, tone="blind"))
        else:
            why_preview = self.previews.get(found.id, (found, ""))[1]
            self._guide.show(wording.advice(found, self.picture.t_unix_s, why_preview, self._doubt(found)))

    def _doubt(self, plan: Maintenance) -> str | None:
        """Ask once for each plan, apart from the schedule: ranks answer only at their next step."""
        if plan.state != "planned" or not any(entry.jobs for entry in plan.entries):
            return ""

        def answered(doubt: str) -> None:
            self._doubts[plan.id] = doubt
            self._show()

        if plan.id not in self._doubts:
            self._doubts[plan.id] = None
            self.ask(
                lambda client: swap_doubt(client, plan),
                answered,
                lambda error: answered(f"The swaps could not be checked: {error}"),
            )
        return self._doubts[plan.id]

    def _show_maintenance(self, found: Maintenance) -> None:
        now = {"now": self.picture.t_unix_s} if found.state in ACTIVE else {}
        self.table.scale(schedule.axis(found, list(self.table.rows)), end=found.end_unix_s, **now)
        serviced = sum(entry.phase == "renewed" for entry in found.entries)
        self._timeline.label(
            f"Timeline (UTC): {serviced} of {len(found.entries)} serviced", self.table.legend()
        )
        title = f"Maintenance {found.id}: {found.state}" + (" (STALE)" if self._is_stale(found) else "")
        self._fill("terms", title, list(wording.summary(found, self.picture)))
        events = wording.events(found, self.app.size.height)
        self._fill(
            "events", "Events" if events else "Notes", events or [wording.line(f"- {n}") for n in found.notes]
        )
        if self._followed in ("", self.table.cursor):
            out = [v for v in found.entries if v.phase in OUT and v.node in self.table.order]
            if out:
                self.table.move_to(max(out, key=attrgetter("awaits_person")).node)
            self._followed = self.table.cursor

    def _show_node(self) -> None:
        if lane := self.row():
            self._fill(
                "node",
                f"{lane.entry.node}: {lane.status}",
                list(wording.details(lane, ascii_only=self.ascii)),
            )
        else:
            self._fill("node", "Node", [])

    def _fill(self, name: str, title: str, lines: list[Content]) -> None:
        self._panels[name].label(title)
        if (text := Content("\n").join(lines)) != self._texts[name].content:
            self._texts[name].update(text)
