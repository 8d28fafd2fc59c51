"""The pages of `gridctl jobs` in a folder of `gridctl launch`, which also has jobs that have ended."""

import dataclasses
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from gridctl.cli.job_pages import JOBS
from gridctl.cli.output import Column, Format, attribute_columns, terminal_width
from gridctl.cli.page import Page, listing, local_time, to_full_builtins
from gridctl.common.job_progress import Mark
from gridctl.model.display.job_summary import JobSummary, size_text, time_text
from gridctl.model.fleet import Job

#: A narrower terminal has no room for a column with the differences of the jobs' lines.
_WIDE_COLUMNS = 120


class Row(NamedTuple):
    """A job of the folder. `live` is what its controller says, if this command has asked that."""

    summary: JobSummary
    live: Job | None = None

    @property
    def job(self) -> Job:
        """The job with the keys of a fleet's. One that no controller was asked about has no ranks."""
        one = self.summary
        return self.live or Job(
            name=one.name,
            world_size=one.world_size,
            epoch=0,
            step=one.step or 0,
            ranks=[],
            state=one.state,
            remarks=one.remarks,
        )

    def data(self) -> dict[str, Any]:
        """Return the keys of a fleet's job, and those of the summary."""
        own = to_full_builtins(self.summary)
        return {**own, **to_full_builtins(self.job), "outcome": self.summary.state}


def _of_summary(name: str, show: Any = None, **more: Any) -> Column:
    return Column(name, lambda row: getattr(row.summary, name), show, **more)


def _of_job(column: Column) -> Column:
    return Column(column.title, lambda row: column.value(row.job), label=column.label)


_STATE = dataclasses.replace(_of_job(JOBS[1]), cell=lambda row: row.summary.state)
_FIGURES = (
    _of_summary("loss", cell=lambda row: row.summary.loss_text),
    _of_summary("trained_s", time_text),
    _of_summary("lost_s", cell=lambda row: row.summary.lost_text, label="lost"),
    _of_summary("level"),
    _of_summary("size_bytes", size_text, label="size"),
    _of_summary("started_unix_s", lambda t_unix_s: time.strftime("%m-%d %H:%M", time.localtime(t_unix_s))),
)
_DIFFERS = _of_summary("differs", label="differs in")
COLUMNS = (
    _of_job(JOBS[0]),
    _STATE,
    *map(_of_job, JOBS[2:]),
    *_FIGURES,
    _DIFFERS,
    _of_summary("why"),
    _of_summary("continue_line"),
    Column("remarks", lambda row: row.summary.remarks.text),
)
_MARKS = (
    Column("t_unix_s", lambda mark: mark.t_unix_s, local_time, label="time"),
    *attribute_columns("incident"),
    Column("what", lambda mark: "; ".join(filter(None, (mark.text, mark.result))), wraps=True),
)


def folder_page(rows: Sequence[Row], where: str) -> Page:
    """Return a row for each job. Causes and lines are too long for a cell, and follow below."""
    page = listing(rows, COLUMNS, "this folder has no jobs", where, Row.data)
    is_narrow = (terminal_width() or _WIDE_COLUMNS) < _WIDE_COLUMNS
    differs = [_DIFFERS] if not is_narrow and any(row.summary.differs for row in page.items) else []
    shown = [COLUMNS[0], _STATE, _of_summary("step"), *_FIGURES, *differs]
    below = []
    for summary in (row.summary for row in page.items):
        facts = [(summary.name, summary.outcome_text)] if summary.note else []
        if is_narrow and summary.differs:
            facts.append(("  differs" if facts else summary.name, summary.differs))
        facts += [("  continue", summary.continue_line)] if summary.continue_line else []
        below.append(Page(data=None, columns=(), items=(), facts=facts))
    return dataclasses.replace(page, shown=shown, below=below)


def with_printed(page: Page, summary: JobSummary) -> Page:
    """Give a running job's page the step and the loss of the list, if its ranks report none."""
    if not summary.is_printed:
        return page
    printed = [fact for fact in summary.facts() if fact[0] in ("step", "loss")]
    facts = [new for fact in page.facts for new in (printed if fact[0] == "step" else [fact])]
    return dataclasses.replace(page, facts=facts)


def ended_page(summary: JobSummary, marks: Sequence[Mark], output: Format) -> Page:
    """Return a job of which no controller sees any rank, with its faults."""
    row = Row(summary)
    if output is Format.csv:
        return Page(data=None, columns=COLUMNS, items=[row])
    facts = [*summary.facts(), ("its log", f"gridctl logs {summary.name}")]
    if incident := next((mark.incident for mark in reversed(marks) if mark.incident), ""):
        facts.append(("last fault", f"gridctl incident report {incident}"))
    data = row.data() | {"events": to_full_builtins(list(marks))}
    return Page(data=data, columns=_MARKS, items=marks, facts=facts)
