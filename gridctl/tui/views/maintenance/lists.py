"""The lists of maintenances and of quarantined nodes."""

from operator import attrgetter
from shlex import quote
from typing import TYPE_CHECKING, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from gridagent.common.plural import plural
from gridctl.actions.maintenance import maintenances, quarantine
from gridctl.model.cluster.hostlist import compress
from gridctl.model.maintenance import ACTIVE, Maintenance, QuarantineCase
from gridctl.tui.data.times import utc
from gridctl.tui.views.base import Subject
from gridctl.tui.views.fetched import FetchedView
from gridctl.tui.views.maintenance.guide import Advice, Guide
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

if TYPE_CHECKING:
    from gridctl.client.api import Client

_TONES = {"YOUR TURN": "warn", "paused": "warn", "running": "accent", "done": "good", "planned": "dim"}


def _state(maintenance: Maintenance) -> str:
    return "YOUR TURN" if any(entry.awaits_person for entry in maintenance.entries) else maintenance.state


def _serviced(maintenance: Maintenance) -> str:
    return f"{sum(entry.phase == 'renewed' for entry in maintenance.entries)}/{len(maintenance.entries)}"


_MAINTENANCES: tuple[Column[Maintenance], ...] = (
    Column("id", "ID", attrgetter("id"), column_width=10, pinned=True),
    Column("state", "STATE", _state, column_width=9, tone=lambda m: _TONES.get(_state(m), "")),
    Column("start_unix_s", "START", attrgetter("start_unix_s"), utc, column_width=20),
    Column("nodes", "NODES", lambda m: compress(v.node for v in m.entries), column_width=12, share=1),
    Column("serviced", "SERVICED", _serviced, right=True),
    Column("work", "WORK", attrgetter("terms.work"), column_width=7),
    Column("why", "WHY", attrgetter("why"), column_width=20, share=3),
)
_CASES: tuple[Column[QuarantineCase], ...] = (
    Column("node", "NODE", attrgetter("node"), column_width=10, share=1, pinned=True),
    Column("serial", "SERIAL", lambda case: case.hardware.get("chassis"), column_width=10, share=1),
    Column("since_unix_s", "SINCE", attrgetter("since_unix_s"), utc, column_width=20, wide=True),
    Column("due_unix_s", "REPAIR DUE", attrgetter("due_unix_s"), utc, column_width=20),
    Column("purged", "PURGED", lambda case: "yes" if case.purged else "NO", column_width=6),
    Column("attempts", "TESTS", attrgetter("attempts"), column_width=5, right=True),
    Column("reason", "REASON", attrgetter("reason"), column_width=20, share=6),
)


class _GuidedList(FetchedView):
    """A framed table above the next key to press."""

    BLANK = False
    DEFAULT_CSS = "_GuidedList #notice { height: 1fr; text-align: center; }"
    heading = ""
    refresh_s = 2.0

    def __init__(self) -> None:
        super().__init__()
        self._guide, self._notice = Guide(self), Static(id="notice", markup=False)

    def compose(self) -> ComposeResult:
        yield Panel(self.heading, self.table, self._notice)
        yield self._guide

    def advice(self) -> Advice:
        """Return what to do with the row under the cursor, or without one."""
        raise NotImplementedError

    def empty_text(self) -> str:
        """Leave only a filter's notice to the console, which would put the others outside the frame."""
        return super().empty_text() if self.table.rows else ""

    def on_table_moved(self, _: Table.Moved) -> None:
        self._guide.show(self.advice())

    def _show(self) -> None:
        super()._show()
        self._notice.display = not self.table.rows
        self._notice.update(super().empty_text(), layout=False)
        self._guide.show(self.advice())


class MaintenancesView(_GuidedList):
    """Active maintenances first, then the newest. Plans that expired unconfirmed are left out."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("c", "app.view('planner')", "Plan a maintenance", id="maintenance.plan"),
        Binding("Q", "app.view('quarantined')", "Quarantined nodes", id="maintenance.quarantine"),
    ]
    name, command, shown, key = "maintenance", "gridctl maintain list", _MAINTENANCES, attrgetter("id")
    heading, none = "Maintenance windows", "No maintenance is planned."

    def fetch(self, client: "Client") -> list[Maintenance]:
        return maintenances(client)

    def rows_of(self, answer: list[Maintenance]) -> list[Maintenance]:
        kept = [m for m in reversed(answer) if m.state != "planned" or m.end_unix_s > self.picture.t_unix_s]
        return sorted(kept, key=lambda m: m.state not in ACTIVE)

    def subject(self) -> Subject | None:
        return Subject("maintenance", self.table.cursor) if self.table.cursor else None

    def opened(self, row: Maintenance) -> None:
        self.console.go("window", row.id)

    def advice(self) -> Advice:
        keys = {"maintenance.plan": "plan a maintenance", "maintenance.quarantine": "quarantine"}
        if (row := self.row()) is None:
            text = (
                "A maintenance services nodes while their jobs keep training: for each node in turn it"
                " swaps the ranks to spares, has the work done, tests the node and returns it."
            )
            return Advice(text, keys)
        text = f"{row.id}, {plural(len(row.entries), 'node')}: {row.why or 'not confirmed yet'}"
        return Advice(text, {"table.open": "timeline"} | keys)


class QuarantineView(_GuidedList):
    """The nodes that stay out of service until they pass a test."""

    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("t", "on_node('return')", "Test the node and return it", id="quarantined.return"),
        Binding("X", "on_node('release')", "Release the node untested", id="quarantined.release"),
    ]
    name, command, shown, key = "quarantined", "gridctl quarantine list", _CASES, attrgetter("node")
    heading, none = "Quarantine", "No node is in quarantine."

    def fetch(self, client: "Client") -> list[QuarantineCase]:
        return quarantine(client)

    def subject(self) -> Subject | None:
        return Subject("node", self.table.cursor) if self.table.cursor else None

    def opened(self, row: QuarantineCase) -> None:
        self.console.go(*(("window", row.test) if row.test else ("incident", row.incidents[0])))

    def action_on_node(self, verb: str) -> None:
        """Start an action on the node under the cursor."""
        if self.table.cursor:
            self.console.command(f"{verb} {quote(self.table.cursor)}")

    def advice(self) -> Advice:
        if (case := self.row()) is None:
            text = "A node that fails its test comes here. To add one yourself, enter :quarantine NODE."
            return Advice(text, {"view.maintenance": "all windows", "view.nodes": "nodes"})
        keys = {
            "quarantined.return": "repaired: test and return",
            "quarantined.release": "release untested",
            "table.open": "its test" if case.test else "ticket",
        }
        overdue = " (OVERDUE)" if self.picture.t_unix_s > case.due_unix_s else ""
        return Advice(f"{case.node}{overdue}: {case.reason}", keys, tone="warn")
