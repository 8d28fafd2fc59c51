"""The job view: plots of loss and step time, ranks and their nodes, generations and handovers."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from re import escape
from shlex import quote
from typing import TYPE_CHECKING, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal
from textual.content import Content

from gridagent.wire import StepEntry
from gridctl.client.queries import protection_of
from gridctl.model.display import units
from gridctl.model.display.live import JobRow
from gridctl.model.fleet import Job, Rank, loss_text
from gridctl.model.runs import Run
from gridctl.tui.data.series import JobPoint, JobPoints
from gridctl.tui.data.times import clock, moment
from gridctl.tui.views.base import Change, Subject
from gridctl.tui.views.chooser import Chooser
from gridctl.tui.views.decision import SENTENCE, WORD
from gridctl.tui.views.detail import Heading, Page, PageView, dimmed
from gridctl.tui.views.overview.items import line_chart, verdict_lines
from gridctl.tui.views.overview.safety import Safety, judge, protection
from gridctl.tui.views.query import Answer
from gridctl.tui.widgets.lines import Line, Lines
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.text import fitted, short

if TYPE_CHECKING:
    from gridctl.client.api import Client

#: Ranks change with every step, so they are polled at this interval while the view is open.
RANKS_S = 5.0
RANKS_MAX = 256
#: Plots draw no line across a gap in the updates longer than this.
GAP_S = 5.0
_CHARTS = {"loss": "Loss", "step_s": "Step time (s)"}
_CHARTS_LINES = 20  #: a lower terminal has no room for charts
_SPLIT, _SPLIT_CELLS = "DATA/COMPUTE/WAIT", 19
_NODE_CELLS = 16


@dataclass(frozen=True)
class JobDetails:
    """The controller's answer to a query about a job."""

    job: Job | None  #: None: no agent reports it
    steps: list[StepEntry]
    protection: Sequence[tuple[str, str]] = ()  #: labels and texts


class JobView(PageView):
    """One job. Plot points are collected for every job for as long as it exists."""

    name = "job"
    framed = False
    hints = {**PageView.hints, "job.logs": "logs"}
    DEFAULT_CSS = """
    JobView Lines.verdict { height: 1; }
    JobView .charts { height: 35%; min-height: 7; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("enter", "nodes", "list the job's nodes", show=False, id="job.nodes"),
        Binding("L", "logs", "the job's output", show=False, id="job.logs"),
    ]

    def __init__(self) -> None:
        super().__init__()
        self.answer: Answer[JobDetails] = Answer(self, self.show)
        self._points: dict[str, JobPoints] = {}
        self._sheets = {figure: Lines(partial(self._draw_chart, figure)) for figure in _CHARTS}
        self._verdict = Lines(self._draw_verdict, "verdict")
        self._charts = Horizontal(
            *(Panel(title, self._sheets[figure]) for figure, title in _CHARTS.items()), classes="charts"
        )

    def compose(self) -> ComposeResult:
        yield from (self._verdict, self._charts, Panel("Job", Page(self._lines)), Chooser())

    def _history(self) -> list[JobPoint]:
        details = self.answer.value if self.answer.about == self.about else None
        return merged_points(self._points.get(self.about) or JobPoints(0.0), details.steps if details else ())

    def _draw_chart(self, figure: str, width: int, height: int) -> list[Line]:
        return line_chart(self._history(), figure, width, height, self.ascii)

    def _draw_verdict(self, width: int, height: int) -> list[Line]:
        row = None if self.console.lost else self._row()
        return verdict_lines(judge(row, self.picture) if row else Safety("UNKNOWN", "no current data"), width)

    def cli_command(self) -> str:
        return f"gridctl jobs {quote(short(self.about, WORD))}"

    def subject(self) -> Subject | None:
        return Subject("job", self.about) if self._row() else None

    def apply_change(self, change: Change) -> None:
        self._record_points(change)
        if change.whole and change.before.t_unix_s:  # a reconnect, not the first opening
            self.answer.invalidate()
        super().apply_change(change)

    def _record_points(self, change: Change) -> None:
        now_unix_s = change.now.t_unix_s
        if change.before.t_unix_s and now_unix_s - change.before.t_unix_s > GAP_S:
            for points in self._points.values():
                points.record_gap(change.before.t_unix_s)
        if change.now.jobs is not change.before.jobs:
            self._points = {
                row.name: self._points.get(row.name) or JobPoints(now_unix_s) for row in change.now.jobs
            }
            for row in change.now.jobs:
                self._points[row.name].record(row, now_unix_s)

    def stale_reason(self) -> str:
        return self.answer.stale_reason if self.console.lost else ""

    def show(self) -> None:
        row = self._row()
        if row is not None:
            now = self.picture.t_unix_s // RANKS_S if row.state != "finished" else 0
            self.answer.refresh(self.about, _call(row.name), (row.state, row.epoch, row.missing, now))
        super().show()
        self._charts.display = row is not None and self.app.size.height >= _CHARTS_LINES
        self._verdict.styles.height = len(self._draw_verdict(*self.app.size))
        for sheet in (self._verdict, *self._sheets.values()):
            sheet.redraw()

    def lines(self) -> list[str | Content]:
        row = self._row()
        if row is None:
            return [f"Job {short(self.about, WORD)} does not exist, or no longer does."]
        details = self.answer.value if self.answer.about == row.name else None
        points = self._points.get(row.name) or JobPoints(self.picture.t_unix_s)
        ranks = _ranks(details.job if details else None, self.picture.t_unix_s)
        why_old = self.answer.stale_reason
        rank_lines = (
            [f"  {short(why_old, SENTENCE)}", *(dimmed(ranks) if details else [])] if why_old else list(ranks)
        )
        sections: tuple[tuple[str, Sequence[str | Content]], ...] = (
            ("Loss and step time", list(_ranges(self._history()))),
            ("Ranks", rank_lines),
            ("Generations and state changes", list(_events(row, points))),
            ("Handovers and other runs", list(_runs(row, self.picture.runs))),
        )
        lines: list[str | Content] = [
            *([self.stale_reason(), ""] if self.stale_reason() else []),
            _since(points, details),
            *_head(row, self.picture.state_of(row)),
            *([f"tenant:      {row.tenant}"] if row.tenant else []),
            f"protection:  {short(protection(row, self.picture), SENTENCE)}",
            *(
                f"  {label}: {short(text, SENTENCE)}"
                for label, text in (details.protection if details else ())
            ),
        ]
        for title, section in sections:
            lines += ["", Heading(title), *section]
        return lines

    def action_logs(self) -> None:
        self.console.go("logs", self.about)

    def action_nodes(self) -> None:
        """Open the list of nodes, filtered to those with the job's ranks."""
        self.console.go("nodes")
        name = escape(self.about).replace('"', '""')
        self.console.filter(f'ranks~="^{name}/"')

    def _row(self) -> JobRow | None:
        return next((row for row in self.picture.jobs if row.name == self.about), None)


def _call(name: str) -> Callable[["Client"], JobDetails]:
    def call(client: "Client") -> JobDetails:
        found = next((job for job in client.view("jobs", Job) if job.name == name), None)
        facts = [fact for one in protection_of(client, name) for fact in one.facts()]
        facts += found.restart_facts if found else []
        return JobDetails(found, client.get("steps", name, list[StepEntry]), facts)

    return call


def merged_points(points: JobPoints, steps: Sequence[StepEntry]) -> list[JobPoint]:
    """Return the steps that the controller stores, plus the console's own points before and after."""
    stored = [JobPoint(entry.t_unix_s, entry.step, entry.loss, entry.step_s or None) for entry in steps]
    if not stored:
        return points.points
    first, last = stored[0].t_unix_s, stored[-1].t_unix_s
    before = [point for point in points.points if point.t_unix_s < first]
    return before + stored + [point for point in points.points if point.t_unix_s > last]


def _checkpoint(row: JobRow) -> str:
    if row.saved is None:
        return "unknown: the script has reported none (session.saved)"
    behind = row.step - row.saved.step
    state = "not verified" if row.saved.state in ("told", "written") else row.saved.state
    return f"step {row.saved.step}{f', {behind} behind' if behind > 0 else ''}, {state}: {row.saved.path}"


def _head(row: JobRow, state: str) -> Iterator[str]:
    missing = "not reported" if row.no_loss == "none" else "unknown"
    facts = (
        ("job", row.name),
        ("state", state if state in ("training", "finished") else state.upper()),
        ("first exit", row.ended_why),
        ("ranks", f"{row.ranks} of {row.world_size} active"),
        ("missing", " ".join(row.missing[:RANKS_MAX])),
        *(row.remarks.facts() if row.remarks else ()),
        *(row.quorum.facts() if row.quorum else ()),
        ("without", ", ".join(row.adoptions[:RANKS_MAX])),
        ("generation", str(row.epoch)),
        ("step", str(row.step)),
        ("step time", f"{units.step_time(row.step_s)} (slowest rank)" if row.step_s else "unknown"),
        ("loss", loss_text(row.loss, row.no_loss, ".6g", missing)),
        ("nodes", f"{len(row.nodes)}: Enter lists them; {' '.join(row.nodes[:RANKS_MAX])}"),
        ("checkpoint", _checkpoint(row)),
    )
    return (f"{name + ':':<13}{short(text, SENTENCE)}" for name, text in facts if text)


def _since(points: JobPoints, details: JobDetails | None) -> str:
    since = f"live data since {moment(points.since_unix_s)}"
    if details is not None and details.steps:
        return f"charts:      from the controller, from step {details.steps[0].step}; {since}"
    return f"charts:      {since}; for earlier data, use gridctl ask or gridctl sql"


def _ranges(points: Sequence[JobPoint]) -> Iterator[str]:
    series = (
        ("loss", "", [(point.t_unix_s, point.loss) for point in points]),
        ("step time", " s", [(point.t_unix_s, point.step_s) for point in points]),
    )
    for title, unit, figures in series:
        known = [value for _, value in figures if value is not None and math.isfinite(value)]
        lacking = len(figures) - len(known)
        if not known:
            yield f"  {title}: no values reported yet"
            continue
        without = f"; {lacking} of {len(figures)} points missing or not finite" if lacking else ""
        yield f"  {title}: lowest {min(known):.6g}{unit}, highest {max(known):.6g}{unit}{without}"


def _ranks(job: Job | None, now_unix_s: float) -> Iterator[str]:
    """Yield the table of ranks, with those that are not training first."""
    if job is None:
        yield "  no agent reports them"
        return
    head = f"{'RANK':>5} {'NODE':<{_NODE_CELLS}} {'STATE':<9}{'STEP':>9}{'STEP TIME':>10}{'LOSS':>10}"
    has_split = any(rank.split for rank in job.ranks)
    yield f"  {head}{f'{_SPLIT:>{_SPLIT_CELLS}}' if has_split else ''}  LAST STEP"
    ordered = sorted(job.ranks, key=lambda rank: (rank.state == "training", rank.rank))
    for rank in ordered[:RANKS_MAX]:
        yield _rank(rank, now_unix_s, has_split=has_split)
    if len(ordered) > RANKS_MAX:
        yield f"  and {len(ordered) - RANKS_MAX} more"


def _rank(rank: Rank, now_unix_s: float, *, has_split: bool) -> str:
    state = rank.state if rank.state in ("training", "finished") else rank.state.upper()
    step_s = units.step_time(rank.step_s_median)
    loss = loss_text(rank.loss, rank.no_loss, ".5g")
    ago = f"{units.elapsed(now_unix_s - rank.t_step_unix_s)} ago" if rank.t_step_unix_s else "-"
    node = fitted(rank.node, _NODE_CELLS)
    split = f"{rank.split.text if rank.split else '-':>{_SPLIT_CELLS}}" if has_split else ""
    return f"  {rank.rank:>5} {node} {fitted(state, 9)}{rank.step:>9}{step_s:>10}{loss:>10}{split}  {ago}"


def _events(row: JobRow, points: JobPoints) -> Iterator[str]:
    if not points.events:
        yield f"  generation {row.epoch}; no changes since {clock(points.since_unix_s)}"
    for t_unix_s, text in points.events:
        yield f"  {clock(t_unix_s)}  {short(text, SENTENCE)}"


def _runs(row: JobRow, runs: Iterable[Run]) -> Iterator[str]:
    """Yield the job's unfinished runs, and its finished ones that are among the fleet's newest."""
    job_runs = [run for run in runs if run.job == row.name]
    for run in reversed(job_runs):
        state = short(run.state, WORD).upper()
        what = "a grow" if run.grows else f"from {short(run.node, WORD)}"
        began = f"{what}, by {short(run.who, WORD)} at {clock(run.started_unix_s)}"
        yield f"  {short(run.id, WORD)}: {state}, {began} {short(run.text, SENTENCE)}".rstrip()
        for step in run.steps:
            yield from filter(
                None, (_cutover_line(value) for value in step.values if isinstance(value, dict))
            )
    if not job_runs:
        yield "  none among the fleet's recent runs"


def _cutover_line(value: dict[str, object]) -> str:
    """Format a handover's report; return "" if `value` is not one."""
    pause_ms, epoch, step = (value.get(name) for name in ("cut_ms", "epoch", "boundary_step"))
    if not isinstance(pause_ms, int | float):
        return ""
    summary = f"{short(str(value.get('outcome', '')), WORD)}: generation {epoch} from step {step}"
    return f"      {short(summary, SENTENCE)}, pause {pause_ms / 1000:.3f} s"
