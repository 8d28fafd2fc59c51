"""The lists: nodes, jobs, incidents, spares, runs."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any, ClassVar

from msgspec.structs import replace
from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from gridctl.errors import UsageError
from gridctl.model.display.live import FleetPicture, IncidentRow, JobRow, NodeRow, steady, without_members
from gridctl.model.filter.parser import Where, parse
from gridctl.model.runs import ENDS, Run
from gridctl.tui.settings.preferences import ListLayout
from gridctl.tui.views import columns
from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.widgets.filtering import Search
from gridctl.tui.widgets.table import Table


class ListView(View):
    """A table of the rows in the attribute `name` of the fleet state."""

    BLANK = True  # the table covers it
    key: Callable[[Any], str]
    steady: Callable[[Any], object] = staticmethod(lambda row: row)  #: a row without its `Figures`
    shown: tuple[Any, ...]
    command = ""  #: the equivalent CLI command
    none = ""  #: shown if there are no rows: why, and how to get one
    hints = {**View.hints, "console.acts": "act", "table.open": "open", "console.filter": "filter"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self.where: Where | None = None
        self.faults = False
        self._due = False  #: updates arrived while it was hidden
        self.table: Table[Any] = Table(self.shown, type(self).key, stale=self._is_stale)
        self._search = Search(self.shown, type(self).key, type(self).steady)

    def compose(self) -> ComposeResult:
        yield self.table

    def on_mount(self) -> None:
        layout = self.console.preferences.saved_layouts.layouts.get(self.name, ListLayout())
        known = {column.key for column in self.shown}
        if layout.sort in known:
            self.table.sort_by(layout.sort, layout.descending)
        if columns := [key for key in layout.columns if key in known]:
            self.table.columns_shown = columns

    def cli_command(self) -> str:
        return self.command

    def apply_change(self, change: Change) -> None:
        if not self.is_current:
            self._due = True
        else:
            self._update_rows(change)

    def _update_rows(self, change: Change) -> None:
        if change.whole or getattr(change.now, self.name) is not getattr(change.before, self.name):
            self.table.show(self._rows(change.now))

    def lost(self) -> None:
        self.table.show(self._rows(self.picture))

    def open(self, about: str) -> None:
        if self._due:
            self._due = False
            self.table.show(self._rows(self.picture))

    def empty_text(self) -> str:
        shown, known = self.table.counts
        if shown:
            return ""
        if not known:
            return self.none if not self.console.replaying else f"The recording has no {self.name}."
        remedies = ["press e to show healthy nodes too"] if self.faults else []
        if self.where and self.where.tree is not None:
            remedies.append("press / and Enter to clear the filter")
        return f"0 of {known} shown: {'; '.join(remedies)}."

    def notes(self) -> list[str]:
        shown, known = self.table.counts
        notes = [f"{shown} of {known}"]
        if self.table.marked:
            notes.append(f"{len(self.table.marked)} marked")
        if self.table.frozen:
            notes.append("frozen")
        if self.table.sort_key:
            notes.append(f"by {self.table.sort_key}{' desc' if self.table.descending else ''}")
        if self.where and self.where.tree is not None:
            notes.append(f"/{self.where}")
        return notes + (["unhealthy only"] if self.faults else [])

    def take_focus(self) -> None:
        self.screen.set_focus(self.table)

    def row(self) -> Any:
        """Return the row under the cursor, or None."""
        return self.table.row(self.table.cursor) if self.table.cursor else None

    def filter(self, text: str) -> None:
        """Filter the rows. Raises `UsageError` for an invalid filter, and keeps the previous one."""
        self.where = parse(text, [column.key for column in self.shown])
        self._apply_filter()

    def draw_ascii(self, only: bool) -> None:
        self.table.ascii = only

    def read_ahead(self) -> None:
        self._search.read_ahead(self.table.rows, self.picture)

    def set_layout(self, verb: str, value: str) -> None:
        """Run `sort COLUMN [desc]` or `columns A,B,C`; no value restores the default. Raises `UsageError`."""
        words = value.replace(",", " ").split()
        descending = verb == "sort" and words[-1:] == ["desc"]
        names = words[:-1] if descending else words
        known = [column.key for column in self.shown]
        if wrong := [name for name in names if name not in known]:
            raise UsageError(f"{verb}: invalid column {wrong[0][:40]!a}; choose from {' '.join(known)}")
        if verb == "sort" and names[1:]:
            raise UsageError("sort takes one column: sort COLUMN [desc]")
        if verb == "sort":
            self.table.sort_by(names[0] if names else "", descending)
        else:
            self.table.columns_shown = names or None
        self._save_layout()

    def sort_on(self, by: int) -> None:
        """Sort by the next column (1) or the previous one (-1); numbers sort descending."""
        keys = ["", *(column.key for column in self.shown)]
        key = keys[(keys.index(self.table.sort_key) + by) % len(keys)]
        self.table.sort_by(key, any(column.key == key and column.right for column in self.shown))
        self._save_layout()

    def _save_layout(self) -> None:
        layout = ListLayout(self.table.sort_key, self.table.descending, self.table.columns_shown or ())
        self.console.preferences.saved_layouts.save(self.name, layout)
        self.console.show_footer()

    def on_table_moved(self, _: Table.Moved) -> None:
        self.console.show_footer()

    def on_table_marked(self, _: Table.Marked) -> None:
        self.console.show_footer()

    def on_table_opened(self, opened: Table.Opened) -> None:
        if (row := opened.table.row(opened.key)) is not None:
            self.opened(row)

    def opened(self, row: Any) -> None:
        """Handle Enter on a row."""
        if node := getattr(row, "node", ""):
            self.console.go("node", node)

    def is_healthy(self, row: Any) -> bool:
        """Return whether the row is healthy, and so hidden when only faults are shown."""
        return False

    def _rows(self, picture: FleetPicture) -> list[Any]:
        return list(getattr(picture, self.name))

    def _is_stale(self, _: Any) -> bool:
        return bool(self.console.lost)

    def _apply_filter(self) -> None:
        console, fits = self.console, None
        if self.where is not None and self.where.tree is not None:
            fits = self._search.test(self.where, lambda: console.picture.t_unix_s)

        def is_unhealthy(row: Any) -> bool:
            return not self.is_healthy(row) and (fits is None or fits(row))

        self.table.keep = is_unhealthy if self.faults else fits
        self.console.show_footer()


def _marked(view: ListView, kind: str) -> list[Subject]:
    marked = [Subject(kind, key) for key in view.table.order if key in view.table.marked]
    return marked or ([subject] if (subject := view.subject()) else [])


class NodesView(ListView):
    """Every node of the fleet."""

    name, command, shown = "nodes", "gridctl nodes", columns.NODES
    hints = {**ListView.hints, "console.faults": "faults"}
    none = "No nodes yet: `gridctl enroll NAME` prints what a node needs to join."
    key, steady = attrgetter("name"), steady
    BINDINGS: ClassVar[list[BindingType]] = [Binding("L", "logs", "Its first rank's output", id="nodes.logs")]

    def action_logs(self) -> None:
        if (row := self.row()) and row.ranks:
            self.console.go("logs", row.ranks[0])
        else:
            self.console.say("no rank runs there: use :logs JOB/RANK")

    def subject(self) -> Subject | None:
        return Subject("node", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "node")

    def _update_rows(self, change: Change) -> None:
        if change.nodes is None or change.nodes:
            self.table.show(list(change.now.nodes.values()), change.nodes)

    def opened(self, row: NodeRow) -> None:
        self.console.go("node", row.name)

    def is_healthy(self, row: NodeRow) -> bool:
        return row.verdict == "healthy" and row.state == "ready"

    def toggle_faults(self) -> None:
        """Toggle showing only unhealthy nodes."""
        self.faults = not self.faults
        self._apply_filter()

    def _rows(self, picture: FleetPicture) -> list[NodeRow]:
        return list(picture.nodes.values())

    def _is_stale(self, row: NodeRow) -> bool:
        return bool(self.console.lost or row.silent_since_unix_s or row.stale_since_unix_s)


class JobsView(ListView):
    """Every job."""

    name, command, shown = "jobs", "gridctl jobs", columns.JOBS
    none = "No known jobs: start one with `gridctl launch -- COMMAND`."
    key = staticmethod(lambda job: job.name)
    hints = {**ListView.hints, "jobs.logs": "logs"}
    BINDINGS: ClassVar[list[BindingType]] = [Binding("L", "logs", "The job's output", id="jobs.logs")]

    def _update_rows(self, change: Change) -> None:
        now, before = change.now, change.before
        if change.whole or now.jobs is not before.jobs or now.stalls is not before.stalls:
            self.table.show(self._rows(now))

    def _rows(self, picture: FleetPicture) -> list[JobRow]:
        return [replace(job, state=picture.state_of(job)) for job in picture.jobs]

    def action_logs(self) -> None:
        if self.table.cursor:
            self.console.go("logs", self.table.cursor)

    def subject(self) -> Subject | None:
        return Subject("job", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "job")

    def opened(self, row: Any) -> None:
        self.console.go("job", row.name)


class IncidentsView(ListView):
    """Open incidents, and those closed within the last day."""

    name, command, shown = "incidents", "gridctl incidents --all", columns.INCIDENTS
    none = "No incident is open, and none was closed within the last day."
    key = staticmethod(lambda incident: incident.id)

    def opened(self, row: Any) -> None:
        self.console.go("incident", row.id)

    def subject(self) -> Subject | None:
        return Subject("incident", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "incident")

    def _rows(self, picture: FleetPicture) -> list[IncidentRow]:
        """Return the open incidents first, newest on top. A shared cause stands for its members."""
        rows = without_members(picture.incidents)
        return sorted(rows, key=lambda row: (row.state != "open", -row.opened_unix_s))


class SparesView(ListView):
    """Warm spares and their states."""

    name, command, shown = "spares", "gridctl spares", columns.SPARES
    none = "No spares, so no rank can be moved: run `gridagent park` on a free node."
    key = staticmethod(lambda spare: f"{spare.node} {spare.session}")

    def subject(self) -> Subject | None:
        return Subject("node", row.node) if (row := self.row()) is not None else None


class RunsView(ListView):
    """Runs of plans."""

    name, command, shown = "runs", "gridctl run list", columns.RUNS
    none = "No runs yet. Start with a plan: select a node, then press a and s."
    key = staticmethod(lambda run: run.id)

    def subject(self) -> Subject | None:
        return Subject("run", row.id, row.node) if (row := self.row()) is not None else None

    def opened(self, row: Run) -> None:
        self.console.go("runbook", row.id)

    def _rows(self, picture: FleetPicture) -> list[Run]:
        """Return the unfinished runs first, including those that wait for a person; newest on top."""
        return sorted(picture.runs, key=lambda run: (run.state in ENDS, -run.started_unix_s))
