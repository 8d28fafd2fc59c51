"""One job of the folder: its outcome, its loss curve with what has happened to it, and the end of its log."""

from collections.abc import Sequence
from shlex import quote
from typing import TYPE_CHECKING, ClassVar, NamedTuple

from textual.app import ComposeResult
from textual.binding import Binding, BindingType

from gridctl.actions.launched_jobs import LAUNCHED_JOB, NO_FOLDER
from gridctl.client import folder_jobs
from gridctl.client.queries import fetch_logs
from gridctl.common.job_progress import CONTINUED, FAULT, WENT_BACK, JobProgress, Mark, Point
from gridctl.common.visible import visible
from gridctl.errors import GridctlError, Refused
from gridctl.model.display import units
from gridctl.model.display.job_summary import JobSummary
from gridctl.model.display.logs import LogQuery, Logs
from gridctl.tui.data.series import JobPoint
from gridctl.tui.data.times import moment
from gridctl.tui.views.base import Subject
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.detail import Heading, Page, PageView
from gridctl.tui.views.folder.listing import with_live_state
from gridctl.tui.views.overview.items import line_chart
from gridctl.tui.widgets.lines import Line, Lines
from gridctl.tui.widgets.panel import Panel

if TYPE_CHECKING:
    from gridctl.client.api import Client

_REFRESH_S = 3.0
_LOG_LINES = 10
#: A mark's letter on the curve's axis, and its colour.
_SIGNS = {FAULT: ("F", "bad bold"), WENT_BACK: ("<", "warn bold"), CONTINUED: ("S", "accent bold")}
_LEGEND = "F fault  < went back  S started again"
_CORNER = "└"


class _Record(NamedTuple):
    summary: JobSummary
    progress: JobProgress


def marked_curve(progress: JobProgress, width: int, height: int, letters: bool) -> list[Line]:
    """Return the loss over the time that the job has run, with its marks on the axis."""
    points = [JobPoint(point.ran_s, point.step, point.loss, None) for point in progress.curve]
    lines = line_chart(points, "loss", width, height, letters)
    if len(lines) < 3:
        return lines
    gutter, corner, axis = lines[-2][0][0].partition(_CORNER)
    cells: Line = [(sign, "dim") for sign in axis]
    first_s, span_s = points[0].t_unix_s, points[-1].t_unix_s - points[0].t_unix_s
    taken: set[int] = set()
    for mark in progress.marks if cells else ():
        share = min(1.0, max(0.0, (mark.ran_s - first_s) / span_s)) if span_s else 1.0
        at = round(share * (len(cells) - 1))
        free = (near for near in (at, at + 1, at - 1) if 0 <= near < len(cells) and near not in taken)
        if mark.kind in _SIGNS and (place := next(free, None)) is not None:
            cells[place] = _SIGNS[mark.kind]
            taken.add(place)
    first, last = _label(progress.curve[0]), _label(progress.curve[-1])
    labels = (gutter + first).ljust(width - len(last) - 2) + " " + last
    return [*lines[:-2], [(gutter + corner, "dim"), *cells], [(labels, "dim")]]


def _label(point: Point) -> str:
    """The axis is one of time, since steps may be repeated."""
    return units.elapsed(point.ran_s) + (f", step {point.step:,}" if point.step else "")


class LaunchedView(PageView):
    """Opening it attaches the console to this job, so that the other views are about it too."""

    name = "launched"
    framed = False
    hints = {
        "view.help": "help",
        "launched.logs": "logs",
        "launched.report": "postmortem",
        "console.acts": "stop, remove",
        "launched.ranks": "ranks",
        "console.back": "back",
    }
    DEFAULT_CSS = "LaunchedView .curve { height: 35%; min-height: 7; }"
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("L", "logs", "the job's output", show=False, id="launched.logs"),
        Binding("P", "report", "the postmortem of its last fault", show=False, id="launched.report"),
        Binding("r", "ranks", "its ranks and their protection", show=False, id="launched.ranks"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self._record: _Record | None = None
        self._error = ""
        self._log: list[str] = []
        self._is_attached_to_job = False
        self._curve = Lines(self._draw_curve)
        self._panel = Panel("Loss", self._curve, classes="curve")

    def compose(self) -> ComposeResult:
        yield from (self._panel, Panel("Job", Page(self._lines)), Chooser())

    def on_mount(self) -> None:
        self.set_interval(_REFRESH_S, self.reload)

    def cli_command(self) -> str:
        return f"gridctl jobs {quote(self.about)}"

    def subject(self) -> Subject | None:
        return Subject(LAUNCHED_JOB, self.about) if self._record else None

    def copied(self) -> str:
        return (self._record.summary.continue_line if self._record else "") or self.text

    def open(self, about: str) -> None:
        if about != self.about:
            self._record, self._error, self._log = None, "", []
        super().open(about)
        self._is_attached_to_job = False
        self.reload()
        self.console.attach(about, self._attached)

    def _attached(self) -> None:
        self._is_attached_to_job = True
        self.reload()

    def reload(self) -> None:
        """Read the job's record and the end of its log again."""
        if not self.is_current or self.console.replaying:
            return
        name = self.about

        def take(answer: _Record | Logs | GridctlError) -> None:
            if name == self.about and self.is_attached:
                self._take(answer)

        self.console.ask(lambda client: _read(client, name), take, take, needs_controller=False)
        if self._is_attached_to_job and not self.console.lost:
            query = LogQuery(rank=0, tail=_LOG_LINES)
            self.ask(lambda client: fetch_logs(client, name, query), take, lambda _: None)

    def _take(self, answer: _Record | Logs | GridctlError) -> None:
        if isinstance(answer, GridctlError):
            self._record, self._error = None, str(answer)
        elif isinstance(answer, Logs):
            self._log = [line.shown for line in answer.lines[-_LOG_LINES:]]
        else:
            self._record, self._error = answer, ""
        self.show()

    def show(self) -> None:
        super().show()
        self._panel.display = bool(self._record and self._record.progress.curve)
        self._panel.label("Loss", _LEGEND)
        self._curve.redraw()

    def _draw_curve(self, width: int, height: int) -> list[Line]:
        return marked_curve(self._record.progress, width, height, self.ascii) if self._record else []

    def lines(self) -> Sequence[str]:
        if self._record is None:
            return [visible(self._error) or "Loading..."]
        summary, progress = self._record
        summary = summary if self.console.lost else with_live_state(summary, self.picture)
        lines = [visible(f"{label + ':':<13}{text}") for label, text in summary.facts()]
        lines += ["", Heading("What has happened, the newest first")]
        events = [_event(mark) for mark in reversed(progress.marks)]
        if summary.ended_unix_s:
            ended = ": ".join(filter(None, (summary.state, summary.why)))
            events.insert(0, visible(f"  {moment(summary.ended_unix_s)}  {ended}"))
        lines += events or ["  no fault is on record"]
        lines += ["", Heading("The end of rank 0's log")]
        return [*lines, *(visible(f"  {line}") for line in self._log or ["nothing yet"])]

    def action_logs(self) -> None:
        self._go_attached("logs", self.about)

    def action_ranks(self) -> None:
        if self._record and self._record.summary.is_running:
            self._go_attached("job", self.about)
        else:
            self.console.say(f"{self.about} is not running, and has no ranks")

    def action_report(self) -> None:
        marks = self._record.progress.marks if self._record else []
        if incident := next((mark.incident for mark in reversed(marks) if mark.incident), ""):
            self._go_attached("report", incident)
        else:
            self._go_attached("digest", "")

    def _go_attached(self, view: str, about: str) -> None:
        self.console.attach(self.about, lambda: self.console.go(view, about))


def _read(client: "Client", name: str) -> _Record:
    if client.home.job is None:
        raise Refused("unknown-job", NO_FOLDER)
    try:
        job = folder_jobs.find(client.home.job.top, name)
        return _Record(folder_jobs.current(job), folder_jobs.progress_of(job))
    except OSError as error:
        raise GridctlError(f"cannot read {name}: {error.strerror}") from error


def _event(mark: Mark) -> str:
    report = f"(:report {mark.incident})" if mark.incident else ""
    return visible(f"  {moment(mark.t_unix_s)}  {'; '.join(filter(None, (mark.text, mark.result)))} {report}")
