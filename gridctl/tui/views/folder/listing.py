"""Every job of the folder, also those that have ended. The console opens on it in such a folder."""

import time
from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.widgets import Static

from gridctl.actions.launched_jobs import LAUNCHED_JOB, NO_FOLDER
from gridctl.client import folder_jobs
from gridctl.common.visible import visible
from gridctl.model.display.job_summary import JobSummary, size_text, time_text
from gridctl.model.display.live import FleetPicture
from gridctl.model.fleet import loss_text
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.columns import tone
from gridctl.tui.views.fetched import FetchedView
from gridctl.tui.widgets.table import Column, Table

if TYPE_CHECKING:
    from gridctl.client.api import Client


def _day_and_time(t_unix_s: float) -> str:
    return time.strftime("%m-%d %H:%M", time.localtime(t_unix_s))


def _lost(job: JobSummary) -> tuple[float, str] | None:
    """Return the time, by which the column is sorted, and its text."""
    return None if job.lost_s is None else (job.lost_s, job.lost_text)


def _or_dash(value: object) -> str:
    return "-" if value in ("", None) else str(value)


_SHOWN: tuple[Column[JobSummary], ...] = (
    Column("name", "NAME", attrgetter("name"), column_width=10, share=1, pinned=True),
    Column("state", "STATE", attrgetter("state"), column_width=8, tone=lambda job: tone(job.state)),
    Column("step", "STEP", attrgetter("step"), _or_dash, column_width=6, right=True),
    Column("loss", "LOSS", attrgetter("loss"), lambda v: loss_text(v, "", ".4g"), column_width=7, right=True),
    Column("trained_s", "TRAINED", attrgetter("trained_s"), time_text, column_width=9, right=True),
    Column("lost_s", "LOST", _lost, lambda lost: lost[1] if lost else "-", column_width=9, right=True),
    Column("level", "LEVEL", attrgetter("level"), _or_dash, column_width=10),
    Column("size_bytes", "SIZE", attrgetter("size_bytes"), size_text, column_width=8, right=True),
    Column("started_unix_s", "STARTED", attrgetter("started_unix_s"), _day_and_time, column_width=11),
    Column("differs", "DIFFERS IN", attrgetter("differs"), _or_dash, column_width=12, share=2),
    Column("why", "WHY", attrgetter("note"), _or_dash, column_width=12, share=3),
)


def with_live_state(summary: JobSummary, picture: FleetPicture) -> JobSummary:
    """Return the summary with the state that the rest of the screen shows for its job."""
    for job in picture.jobs:
        if job.name == summary.name:
            cause = next((stall.cause for stall in picture.stalls if stall.job == job.name), "")
            return summary.with_live_state(picture.state_of(job), job.step, job.loss, cause)
    return summary


class FolderView(FetchedView):
    """It reads the folder, and so goes on when the console's controller has ended."""

    name, command, shown = "folder", "gridctl jobs", _SHOWN
    none = f"No jobs: {NO_FOLDER}."
    key = attrgetter("name")
    needs_controller = False
    refresh_s = 2.0
    hints = {**FetchedView.hints, "console.acts": "stop, remove", "folder.logs": "logs"}
    DEFAULT_CSS = "FolderView .about { height: auto; max-height: 60%; padding: 0 1; }"
    BINDINGS: ClassVar[list[BindingType]] = [Binding("L", "logs", "The job's output", id="folder.logs")]

    def __init__(self) -> None:
        super().__init__()
        self._about = Static("", markup=False, classes="about")
        self._running_job: tuple[str, float] | None = None  #: the newest such job, and when it has started
        self._followed: tuple[str, float] | None = None

    def compose(self) -> ComposeResult:
        yield from (self.table, self._about)

    def on_mount(self) -> None:
        self.set_interval(self.refresh_s, self._reload_if_shown)

    def _reload_if_shown(self) -> None:
        if self.is_current and not self._fetching:
            self.reload()
            self._follow_running_job()

    def _follow_running_job(self) -> None:
        """The header is about one job, and above this list that should be one that runs."""
        running = self._running_job
        if running and self.console.ended and running != self._followed:
            self._followed = running
            self.console.attach(running[0], self.reload)

    def fetch(self, client: "Client") -> list[JobSummary]:
        return folder_jobs.summaries(client.home.job.top) if client.home.job else []

    def rows_of(self, answer: list[JobSummary]) -> Sequence[JobSummary]:
        training = (one for one in answer if one.is_running and one.state in ("training", "stalled"))
        self._running_job = next(((one.name, one.started_unix_s) for one in training), None)
        if self.console.lost:
            return answer
        return [with_live_state(summary, self.picture) for summary in answer]

    def apply_change(self, change: Change) -> None:
        if self.is_current:
            self._show()

    def _show(self) -> None:
        super()._show()
        self._describe()

    def on_table_moved(self, _: Table.Moved) -> None:
        self._describe()

    def _describe(self) -> None:
        """A narrow screen has no room for these columns, and none has room for the line."""
        lines = []
        if job := self.row():
            differs = f" with {job.differs}" if job.differs else ""
            lines.append(f"{job.name}, started {_day_and_time(job.started_unix_s)}{differs}")
            lines += [job.outcome_text] if job.note else []
            lines += [f"to continue (y copies it): {job.continue_line}"] if job.continue_line else []
        if (text := "\n".join(map(visible, lines))) != self._about.content:
            self._about.update(text)

    def _is_stale(self, _: object) -> bool:
        return bool(self.error)

    def subject(self) -> Subject | None:
        return Subject(LAUNCHED_JOB, self.table.cursor) if self.table.cursor else None

    def subjects(self) -> list[Subject]:
        marked = [Subject(LAUNCHED_JOB, name) for name in self.table.order if name in self.table.marked]
        return marked or super().subjects()

    def copied(self) -> str:
        return (job.continue_line or job.name) if (job := self.row()) else ""

    def opened(self, row: JobSummary) -> None:
        self.console.go("launched", row.name)

    def action_logs(self) -> None:
        if name := self.table.cursor:
            self.console.attach(name, lambda: self.console.go("logs", name))
