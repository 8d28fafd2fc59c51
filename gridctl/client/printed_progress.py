"""Read the step and the loss of a script that reports neither from what its rank 0 has printed.

A line can be misread. So these figures are only shown, and no decision may depend on them.
"""

import math
import re
from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from gridagent.node.output.store import read_copy
from gridagent.wire.output import OutputQuery
from gridctl.common.job_folder import JobFolder
from gridctl.common.job_progress import CONTINUED, JobProgress, Point

#: Of each process that has been rank 0.
LAST_LINES, CURVE_LINES = 100, 5000
_LINE_CHARACTERS_MAX = 1000
_EQUALS = r"""["']?\s{0,8}[:=#]?\s{0,8}"""
_STEP = re.compile(
    rf"(?<![\w/-])(?:(?:global|train)[_ ]?)?(?:step|iter|iteration|update){_EQUALS}\[?\s{{0,8}}"
    r"([0-9]{1,3}(?:,[0-9]{3}){1,3}|[0-9]{1,12})(?![0-9]*\.[0-9]|\w)",
    re.IGNORECASE | re.ASCII,
)
_LOSS = re.compile(
    rf"(?<![\w/-])(?:(?:train|training|lm|total)[_/ ])?loss{_EQUALS}(?:tensor\(|[\"'])?"
    r"([-+]?(?:[0-9]+\.[0-9]+(?:e[-+]?[0-9]+)?|[0-9]+e[-+]?[0-9]+|nan|inf))(?!\w)",
    re.IGNORECASE | re.ASCII,
)
_PROGRESS_BAR = re.compile(r"\| ([0-9]{1,12})/[0-9]+ \[")
#: Before a loss, these make it another than that of the last training step.
_OTHER = re.compile(
    r"(?<![a-z])(?:val|valid|validation|validating|eval|evaluation|evaluating|test|testing|dev|best)(?![a-z])",
    re.IGNORECASE | re.ASCII,
)


class Printed(NamedTuple):
    """What one line says."""

    step: int | None
    loss: float


def read_line(line: str) -> Printed | None:
    """Return the training loss that a line gives, with its step if it has one. Pure."""
    line = line[:_LINE_CHARACTERS_MAX]
    loss = _LOSS.search(line)
    if loss is None or _OTHER.search(line, 0, loss.start()):
        return None
    step = _STEP.search(line) or _PROGRESS_BAR.search(line)
    return Printed(int(step[1].replace(",", "")) if step else None, float(loss[1]))


def with_printed(progress: JobProgress, job: JobFolder, created_unix_s: float, lines: int) -> JobProgress:
    """Add the printed step, loss and curve to the progress of a job that has reported none."""
    if progress.step is not None:
        return progress
    query = OutputQuery(job=job.name, rank=0, tail=lines)
    segments = (segment for folder in job.output.glob("*") for segment in read_copy(folder, query))
    timed = [(t_unix_s, text) for segment in segments for t_unix_s, text, _ in segment.lines]
    return with_lines(progress, created_unix_s, sorted(timed, key=lambda one: one[0]))


def with_lines(
    progress: JobProgress, created_unix_s: float, lines: Sequence[tuple[float, str]]
) -> JobProgress:
    """As `with_printed`, for lines with their times, oldest first. Pure."""
    found = [(t_unix_s, printed) for t_unix_s, text in lines if (printed := read_line(text))]
    # Beside the lines of its steps, a script may print the mean of each epoch.
    found = [one for one in found if one[1].step is not None] or found
    if not found:
        return progress
    starts = [(mark.t_unix_s, mark.ran_s) for mark in progress.marks if mark.kind == CONTINUED]

    def ran_s(t_unix_s: float) -> float:
        earlier = (start for start in starts if start[0] <= t_unix_s)
        began_unix_s, before_s = max(earlier, default=(created_unix_s, 0.0))
        return before_s + t_unix_s - began_unix_s

    finite = [(t_unix_s, printed) for t_unix_s, printed in found if math.isfinite(printed.loss)]
    curve = [Point(ran_s(t_unix_s), printed.step or 0, printed.loss) for t_unix_s, printed in finite]
    step, loss = found[-1][1]
    progress = replace(progress, step=step, curve=sorted(curve, key=lambda point: point.ran_s))
    return replace(progress, loss=loss) if math.isfinite(loss) else replace(progress, no_loss=str(abs(loss)))
