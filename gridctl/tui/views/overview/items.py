"""The items of the overview's panels. Pure."""

import math
from collections.abc import Sequence
from functools import lru_cache

from gridctl.model.findings import SEVERITIES
from gridctl.model.live import JobRow, Picture, without_members
from gridctl.tui.data.series import JobPoint
from gridctl.tui.data.times import format_duration
from gridctl.tui.views.base import Subject
from gridctl.tui.views.overview.safety import TONES, Safety, protection
from gridctl.tui.widgets.lines import Line
from gridctl.tui.widgets.plotting import BLOCKS, sparkline
from gridctl.tui.widgets.text import fitted

Items = dict[Subject, list[Line]]
_sparkline = lru_cache(maxsize=64)(sparkline)
_AXIS_CELLS = 9


def job_lines(
    job: JobRow, safety: Safety, picture: Picture, points: Sequence[JobPoint], width: int, letters: bool
) -> list[Line]:
    """Return a job's progress, and below it its verdict and protection."""
    cells = max(0, min(40, (width - 52) // 2))
    times_s = tuple(point.step_s for point in points)
    span_s = (0.0, 1.5 * max(filter(None, times_s), default=1.0))  # from zero, or jitter looks like trouble
    loss, step = "-" if job.loss is None else f"{job.loss:.4g}", f"{job.step_s:.3f} s" if job.step_s else "-"
    return [
        [
            (fitted(job.name, 13), "bold"),
            (f" step {job.step:>7,}  loss {loss:>6} ", ""),
            (_sparkline(tuple(point.loss for point in points), cells, ascii=letters), "accent"),
            (f" {step:>8} ", ""),
            (_sparkline(times_s, cells, span_s, ascii=letters), "dim"),
        ],
        [
            (f"{safety.word:<8}", TONES[safety.word]),
            (protection(job, picture), "dim"),
            (f"  {safety.why}" * (width > 120), TONES[safety.word]),
        ],
    ]


def area_chart(values: Sequence[float | None], width: int, height: int, from_zero: bool) -> list[Line]:
    """Return a filled chart. A column shows its highest value, so that no spike is lost."""
    columns, count = max(1, width - _AXIS_CELLS - 1), len(values)
    parts = (values[count * x // columns : -(-count * (x + 1) // columns)] for x in range(columns))
    peaks = [max((v for v in part if v is not None and abs(v) < 1e300), default=None) for part in parts]
    if not (known := [peak for peak in peaks if peak is not None]):
        return [[("No values reported.", "dim")]]
    low, high = (0.0, 1.5 * max(known)) if from_zero else (min(known), max(known))
    eighths = [
        0 if v is None else max(1, math.ceil((v - low) / (high - low or 1) * 8 * height)) for v in peaks
    ]
    labels, glyphs = {0: f"{low:.4g}", height - 1: f"{high:.4g}"}, " " + BLOCKS
    return [
        [
            (fitted(labels.get(y, ""), _AXIS_CELLS, right=True) + "│", "dim"),
            (
                "".join(glyphs[max(0, min(8, level - 8 * y))] for level in eighths),
                "dim" if from_zero else "accent",
            ),
        ]
        for y in reversed(range(height))
    ]


def incidents(picture: Picture) -> Items:
    """Return the open incidents with the recommended action, gravest first."""
    gravity = {severity: at for at, severity in enumerate(SEVERITIES)}
    return {
        Subject("incident", row.id): [
            [
                (f"{row.severity or 'open'} ", "bad" if row.severity in ("fatal", "critical") else "warn"),
                (row.title, ""),
            ],
            [
                ("-> " + (row.choice or row.decision or row.remedy or "review").replace("_", " "), "accent"),
                (f"  {row.node or row.nodes}", "dim"),
            ],
        ]
        for row in sorted(without_members(picture.incidents), key=lambda row: -gravity.get(row.severity, 0))
        if row.state == "open"
    }


def spares(picture: Picture) -> Items:
    """Return the nodes with spares."""
    states: dict[str, set[str]] = {}
    for spare in picture.spares:
        if spare.state != "taken":
            states.setdefault(spare.node, set()).add(spare.state)
    return {
        Subject("node", node): [
            [
                (f"{node} ", ""),
                (" ".join(sorted(found)), "good" if found <= {"parked", "standby"} else "warn"),
            ]
        ]
        for node, found in states.items()
    }


def maintenances(picture: Picture) -> Items:
    """Return the maintenances that run or are due, earliest first."""
    found: Items = {}
    for row in picture.maintenances or ():
        wait_s = row.start_unix_s - picture.t_unix_s
        progress = f"{row.state} {row.phases.get('renewed', 0)}/{sum(row.phases.values())}"
        when = f"in {format_duration(wait_s)}" if row.state == "scheduled" and wait_s > 0 else progress
        found[Subject("maintenance", row.id)] = [[(when, "accent")], [(f"{row.nodes} {row.work}", "")]]
    return found
