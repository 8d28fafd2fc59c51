"""The closed incidents of the whole history, which the controller's live list has long dropped."""

import shlex
import time
from typing import ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from gridctl.errors import UsageError
from gridctl.history.query.ask import parse_time
from gridctl.tui.views.history.base import PERIOD
from gridctl.tui.views.history.chart import counted
from gridctl.tui.views.history.result import Result
from gridctl.tui.views.history.rows import RowsView, select

_SELECT = (
    "SELECT incident, node, opened_unix_s, duration_s, kind, verdict, job, title"
    " FROM incidents WHERE state = 'closed'"
)


class ClosedView(RowsView):
    """Enter opens an incident's report."""

    name = "closed"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("C", "compare", "Compare the two marked incidents", id="history.compare")
    ]
    hints = {
        **RowsView.hints,
        "table.open": "report",
        "history.replay": "replay",
        "history.filters": "period",
        "history.export": "export",
        "history.compare": "compare",
    }
    options = {**PERIOD, "since": ("30d", "ever")}
    none = "No closed incident began in this period. Press f to widen it, or 4 for the open ones."
    _sql = _SELECT

    def body(self) -> ComposeResult:
        yield self.filters
        yield from self.answer_panels()

    def cli_command(self) -> str:
        return shlex.join(["gridctl", "sql", self._sql])

    def reload(self) -> None:
        given, sql = self.filters.apply(), _SELECT
        try:
            for name, compared in (("since", ">="), ("until", "<")):
                if given[name]:
                    sql += f" AND opened_unix_s {compared} {parse_time(given[name], time.time()):.0f}"
        except UsageError as error:
            self.asking.cancel()
            self.clear()
            self.failed(str(error))
            return
        sql = self._sql = f"{sql} ORDER BY opened_unix_s DESC"
        self.fetch("Closed incidents", lambda call: select(call, sql), self.show)

    def charted(self, visible_rows: Result) -> Result:
        return counted(visible_rows, "kind", "incidents")

    def action_compare(self) -> None:
        """Show two incidents side by side."""
        if len(marked := self.subjects()) == 2:
            self.console.go("report", " ".join(subject.name for subject in marked))
        else:
            self.console.say("mark two incidents with Space to compare them")
