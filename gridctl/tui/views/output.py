"""The logs view: a rank's output across its moves and restarts."""

import time
from shlex import quote
from typing import TYPE_CHECKING, Any, ClassVar

from textual.binding import Binding, BindingType

from gridctl.client.queries import POLL_S, fetch_logs
from gridctl.common.visible import visible
from gridctl.errors import GridctlError
from gridctl.model.display.logs import LogQuery, Logs
from gridctl.tui.views.base import Subject
from gridctl.tui.views.log import COLUMNS, LINES_MAX, Line, TailView
from gridctl.tui.widgets.table import Column

if TYPE_CHECKING:
    from gridctl.client.api import Client

_TONES = {"output": "", "gap": "blind"}
_SHOWN: tuple[Column[Line], ...] = (
    COLUMNS[1],
    Column("node", "NODE", lambda r: r.node, column_width=10, wide=True),
    Column(
        "text", "TEXT", lambda r: r.text, column_width=28, share=1, tone=lambda r: _TONES.get(r.kind, "warn")
    ),
)


class OutputView(TailView):
    """Its subject is JOB or JOB/RANK. It asks only while it is visible."""

    name, shown = "logs", _SHOWN
    hints = {"logs.next": "next rank", "replay.pause": "pause", "console.filter": "filter"}
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("r", "rank(1)", "The next rank", show=False, id="logs.next"),
        Binding("R", "rank(-1)", "The previous rank", show=False, id="logs.previous"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.about, self._job, self._rank, self._error = "", "", 0, ""
        self._last: Logs | None = None
        self._retry_s = 0.0
        self._asking: object = None  #: identifies the request whose answer is awaited

    def on_mount(self) -> None:
        self.set_interval(POLL_S, self._poll)

    def open(self, about: str) -> None:
        job, _, rank = about.replace(" ", "/").rpartition("/")
        if about != self.about:
            self.about = about
            self._show(*((job, int(rank)) if job and rank.isdecimal() and len(rank) < 10 else (about, 0)))
        self._paint()

    def action_rank(self, by: int) -> None:
        size = self._last.world_size if self._last else 0
        self._show(self._job, (self._rank + by) % size if size else max(0, self._rank + by))

    def subject(self) -> Subject | None:
        return Subject("job", self._job) if any(job.name == self._job for job in self.picture.jobs) else None

    def copied(self) -> str:
        return str(row.text) if (row := self.row()) else ""

    def opened(self, row: Line) -> None:
        """Show the whole of a line that is too long for the table."""
        self.console.say(row.text)

    def cli_command(self) -> str:
        return f"gridctl logs {quote(self._job)} --rank {self._rank} -f"

    def empty_text(self) -> str:
        if self.console.replaying or self.table.counts[1]:
            return super().empty_text()
        return visible(self._error) or ("No output yet." if self._last else "Loading...")

    def notes(self) -> list[str]:
        stale = [f"STALE: {self._error}"] if self._error and self._lines else []
        ended = ["ended"] if self._last and not self._last.is_running else []
        return [f"rank {self._rank}", *stale, *ended, *super().notes()]

    def _show(self, job: str, rank: int) -> None:
        self._job, self._rank, self._error, self._last, self._asking = job, rank, "", None, None
        self._lines.clear()
        self._painted = []
        self.table.show([])
        self._ask()
        self.console.show_footer()

    def _poll(self) -> None:
        if self.is_current and self._asking is None and time.monotonic() >= self._retry_s:
            self._ask()

    def _ask(self) -> None:
        if self.console.replaying or not self._job:
            return
        job, last = self._job, self._last
        query = LogQuery(
            rank=self._rank, tail=None if last else LINES_MAX, cursor=last.cursor if last else None
        )
        self._asking = query

        def fetch(client: "Client") -> Logs:
            return fetch_logs(client, job, query)

        def take(answer: Any) -> None:
            if self._asking is query:
                self._take(answer)

        self.ask(fetch, take, take)

    def _take(self, answer: Logs | GridctlError) -> None:
        self._asking = None
        if isinstance(answer, GridctlError):
            self._error, self._retry_s = str(answer), time.monotonic() + 5 * POLL_S
        else:
            self._last, self._error = answer, ""
            for one in answer.lines[-LINES_MAX:]:
                row = Line(
                    seq=1, at=self._at, t_unix_s=one.t_unix_s, kind=one.kind, node=one.node, text=one.shown
                )
                self._append(row)
        if self.is_current:
            self._paint()
            self.console.show_footer()
