"""The lists: nodes, jobs, incidents, spares, runs."""

from collections.abc import Callable
from operator import attrgetter
from typing import Any

from textual.app import ComposeResult

from gridctl.errors import UsageError
from gridctl.model.filter.parser import Where, parse
from gridctl.model.live import IncidentRow, NodeRow, steady
from gridctl.model.live_state import Picture
from gridctl.model.runs import ENDS, Run
from gridctl.tui.settings.list_layouts import Liking
from gridctl.tui.views import columns
from gridctl.tui.views.base import Change, Subject, View
from gridctl.tui.widgets.filtering import Search
from gridctl.tui.widgets.table import Table


class ListView(View):
    """A table of what the picture has under `name`."""

    BLANK = True  # the table covers it
    key: Callable[[Any], str]
    steady: Callable[[Any], object] = staticmethod(lambda row: row)  #: all of a row but its figures
    shown: tuple[Any, ...]
    command = ""  #: its twin
    none = ""  #: why there may be no row at all, and what makes one
    hints = {**View.hints, "console.acts": "act", "table.open": "open", "console.filter": "filter"}

    def __init__(self) -> None:
        super().__init__(id=self.name)
        self.where: Where | None = None
        self.faults = False
        self._due = False  #: more was told than it shows
        self.table: Table[Any] = Table(self.shown, type(self).key, stale=self._old)
        self._search = Search(self.shown, type(self).key, type(self).steady)

    def compose(self) -> ComposeResult:
        yield self.table

    def on_mount(self) -> None:
        liking = self.console.seat.kept.likings.get(self.name, Liking())
        known = {column.key for column in self.shown}
        if liking.sort in known:
            self.table.sort_by(liking.sort, liking.descending)
        if columns := [key for key in liking.columns if key in known]:
            self.table.columns_shown = columns

    def twin(self) -> str:
        return self.command

    def told(self, change: Change) -> None:
        if not self.in_sight:
            self._due = True
        else:
            self._told(change)

    def _told(self, change: Change) -> None:
        if change.whole or getattr(change.now, self.name) is not getattr(change.before, self.name):
            self.table.show(self._rows(change.now))

    def lost(self) -> None:
        self.table.show(self._rows(self.picture))

    def open(self, about: str) -> None:
        if self._due:
            self._due = False
            self.table.show(self._rows(self.picture))

    def nothing(self) -> str:
        shown, known = self.table.counts
        if shown:
            return ""
        if not known:
            return self.none if not self.console.replaying else f"The recording tells of no {self.name}."
        lifts = ["all of them are well, and e shows them, too"] * self.faults
        lifts += ["/ and Enter lift the filter"] * bool(self.where and self.where.tree is not None)
        return f"None of {known} is shown: {'; '.join(lifts)}."

    def notes(self) -> list[str]:
        shown, known = self.table.counts
        noted = [f"{shown} of {known}"]
        noted += [f"{len(self.table.marked)} marked"] * bool(self.table.marked)
        noted += ["frozen"] * self.table.frozen
        if self.table.sort_key:
            noted.append(f"by {self.table.sort_key}{' desc' * self.table.descending}")
        noted += [f"/{self.where}"] * bool(self.where and self.where.tree is not None)
        return noted + ["only what is not well"] * self.faults

    def point(self) -> None:
        self.screen.set_focus(self.table)

    def row(self) -> Any:
        """Where the cursor is; None: nowhere."""
        return self.table.row(self.table.cursor) if self.table.cursor else None

    def filter(self, text: str) -> None:
        """Shows only what fits. Raises `UsageError` for a filter that is none; then the one before stays."""
        self.where = parse(text, [column.key for column in self.shown])
        self._keep()

    def draw_ascii(self, only: bool) -> None:
        self.table.ascii = only

    def read_ahead(self) -> None:
        self._search.read_ahead(self.table.rows, self.picture)

    def put(self, verb: str, value: str) -> None:
        """`sort` COLUMN [desc], or `columns` A,B,C; no value: as it was made. Raises `UsageError`."""
        words = value.replace(",", " ").split()
        descending = verb == "sort" and words[-1:] == ["desc"]
        names = words[:-1] if descending else words
        known = [column.key for column in self.shown]
        if wrong := [name for name in names if name not in known] or (verb == "sort" and names[1:]):
            raise UsageError(f"{verb}: {wrong[0][:40]!a} is none of {' '.join(known)}")
        if verb == "sort":
            self.table.sort_by(names[0] if names else "", descending)
        else:
            self.table.columns_shown = names or None
        self._like()

    def sort_on(self, by: int) -> None:
        """By the next column (1) or the one before (-1); numbers with the greatest first."""
        keys = ["", *(column.key for column in self.shown)]
        key = keys[(keys.index(self.table.sort_key) + by) % len(keys)]
        self.table.sort_by(key, any(column.key == key and column.right for column in self.shown))
        self._like()

    def _like(self) -> None:
        liking = Liking(self.table.sort_key, self.table.descending, self.table.columns_shown or ())
        self.console.seat.kept.keep(self.name, liking)
        self.console.show_foot()

    def on_table_moved(self, _: Table.Moved) -> None:
        self.console.show_foot()

    def on_table_marked(self, _: Table.Marked) -> None:
        self.console.show_foot()

    def on_table_opened(self, opened: Table.Opened) -> None:
        if (row := opened.table.row(opened.key)) is not None:
            self.opened(row)

    def opened(self, row: Any) -> None:
        """Enter was pressed on it."""
        if node := getattr(row, "node", ""):
            self.console.go("node", node)

    def well(self, row: Any) -> bool:
        """Whether somebody who looks for faults need not see it."""
        return False

    def _rows(self, picture: Picture) -> list[Any]:
        return list(getattr(picture, self.name))

    def _old(self, _: Any) -> bool:
        return bool(self.console.lost)

    def _keep(self) -> None:
        console, fits = self.console, None
        if self.where is not None and self.where.tree is not None:
            fits = self._search.test(self.where, lambda: console.picture.t_unix_s)

        def unwell(row: Any) -> bool:
            return not self.well(row) and (fits is None or fits(row))

        self.table.keep = unwell if self.faults else fits
        self.console.show_foot()


def _marked(view: ListView, kind: str) -> list[Subject]:
    marked = [Subject(kind, key) for key in view.table.order if key in view.table.marked]
    return marked or ([subject] if (subject := view.subject()) else [])


class NodesView(ListView):
    """Every node of the fleet."""

    name, command, shown = "nodes", "gridctl nodes", columns.NODES
    hints = {**ListView.hints, "console.faults": "faults"}
    none = "The fleet has no node yet: `gridctl enroll NAME` prints what lets one join."
    key, steady = attrgetter("name"), steady

    def subject(self) -> Subject | None:
        return Subject("node", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "node")

    def _told(self, change: Change) -> None:
        if change.nodes is None or change.nodes:
            self.table.show(list(change.now.nodes.values()), change.nodes)

    def opened(self, row: NodeRow) -> None:
        self.console.go("node", row.name)

    def well(self, row: NodeRow) -> bool:
        return row.verdict == "healthy" and row.state == "ready"

    def toggle_faults(self) -> None:
        """Only what is not well, or all again."""
        self.faults = not self.faults
        self._keep()

    def _rows(self, picture: Picture) -> list[NodeRow]:
        return list(picture.nodes.values())

    def _old(self, row: NodeRow) -> bool:
        return bool(self.console.lost or row.silent_since_unix_s or row.stale_since_unix_s)


class JobsView(ListView):
    """Every job."""

    name, command, shown = "jobs", "gridctl jobs", columns.JOBS
    none = "No job is known: `gridagent exec --job NAME -- COMMAND` on a node starts ranks that are."
    key = staticmethod(lambda job: job.name)

    def subject(self) -> Subject | None:
        return Subject("job", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "job")

    def opened(self, row: Any) -> None:
        self.console.go("job", row.name)


class IncidentsView(ListView):
    """Those that are open, and those of the last day."""

    name, command, shown = "incidents", "gridctl incidents --all", columns.INCIDENTS
    none = "No incident is open, and none was closed within the last day."
    key = staticmethod(lambda incident: incident.id)

    def opened(self, row: Any) -> None:
        self.console.go("incident", row.id)

    def subject(self) -> Subject | None:
        return Subject("incident", self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        return _marked(self, "incident")

    def _rows(self, picture: Picture) -> list[IncidentRow]:
        """A queue: the open ones first, the newest of them on top."""
        return sorted(picture.incidents, key=lambda its: (its.state != "open", -its.opened_unix_s))


class SparesView(ListView):
    """Warm spares and what became of them."""

    name, command, shown = "spares", "gridctl spares", columns.SPARES
    none = "No spare waits, so no rank can be moved: `gridagent park` on a free node makes it one."
    key = staticmethod(lambda spare: f"{spare.node} {spare.session}")

    def subject(self) -> Subject | None:
        return Subject("node", row.node) if (row := self.row()) is not None else None


class RunsView(ListView):
    """What was set going."""

    name, command, shown = "runs", "gridctl run list", columns.RUNS
    none = "Nothing was set going yet. It begins with a plan: on a node, a and then s."
    key = staticmethod(lambda run: run.id)

    def subject(self) -> Subject | None:
        return Subject("run", row.id, row.node) if (row := self.row()) is not None else None

    def opened(self, row: Run) -> None:
        self.console.go("runbook", row.id)

    def _rows(self, picture: Picture) -> list[Run]:
        """What goes on, or waits for a person, is on top; then the newest."""
        return sorted(picture.runs, key=lambda run: (run.state in ENDS, -run.started_unix_s))
