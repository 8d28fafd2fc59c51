"""The items of the overview's panels. Pure."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from textwrap import wrap

from gridctl.model.display import units
from gridctl.model.display.live import FleetPicture, IncidentRow, JobRow, without_members
from gridctl.model.fleet import loss_text
from gridctl.model.health.findings import SEVERITIES
from gridctl.tui.data.series import JobPoint
from gridctl.tui.views.base import Subject
from gridctl.tui.views.overview.fleet_map import MARKS
from gridctl.tui.views.overview.safety import TONES, Safety, protection
from gridctl.tui.widgets.lines import Line
from gridctl.tui.widgets.plotting import plot, sparkline
from gridctl.tui.widgets.text import fitted

Items = dict[Subject, list[Line]]
_NO_DOTS = "\u2800"  #: as wide as other braille, also where that comes from a fallback font
_VERDICT_LINES_MAX, _REASON_CELLS_MIN = 4, 20
_sparkline = lru_cache(maxsize=64)(sparkline)
_ASCII = str.maketrans("■·▁▂▃▄▅▆▇█", "#.____####")


def in_ascii(lines: list[Line]) -> list[Line]:
    """Replace the blocks and dots of meters."""
    return [[(text.translate(_ASCII), style) for text, style in line] for line in lines]


def verdict_lines(safety: Safety, width: int) -> list[Line]:
    """Return a verdict as a badge, with its reason wrapped beside it."""
    badge = f" {safety.word} "
    room = max(_REASON_CELLS_MIN, width - len(badge) - 1)
    first, *rest = wrap(safety.why, room, max_lines=_VERDICT_LINES_MAX, break_on_hyphens=False) or [""]
    return [
        [(badge, f"{TONES[safety.word]} bold reverse"), (f" {first}", "bold")],
        *([(f"{' ' * len(badge)} {line}", "bold")] for line in rest),
    ]


def job_lines(
    job: JobRow, safety: Safety, picture: FleetPicture, points: Sequence[JobPoint], width: int, letters: bool
) -> list[Line]:
    """Return a job's progress, and below it its verdict and protection."""
    cells = max(0, min(60, (width - 62) // 2))
    times_s = tuple(point.step_s for point in points)
    span_s = (0.0, 1.5 * max(filter(None, times_s), default=1.0))  # from zero, or jitter looks like trouble
    loss, step = loss_text(job.loss, job.no_loss, ".4g"), units.step_time(job.step_s)
    return [
        [
            (fitted(job.name, 13), "bold"),
            (f" step {job.step:>7,}  loss {loss:>6} ", ""),
            (_sparkline(tuple(point.loss for point in points), cells, ascii=letters), "accent"),
            (f"  step time {step:>7} ", ""),
            (_sparkline(times_s, cells, span_s, ascii=letters), "dim"),
        ],
        [
            (f"{safety.word:<8}", TONES[safety.word]),
            (protection(job, picture), "dim"),
            (f"  {safety.why}" if width > 110 else "", TONES[safety.word]),
        ],
    ]


def line_chart(points: Sequence[JobPoint], figure: str, width: int, height: int, letters: bool) -> list[Line]:
    """Return a figure over time, with values on the left axis and steps on the lower one."""
    values = [(point.t_unix_s, getattr(point, figure)) for point in points]
    if height < 3 or all(value is None for _, value in values):
        return [[(" No values reported yet.", "dim")]]
    *body, axis = plot(values, max(1, width - 2), height - 1, ascii=letters)
    gutter, tone = len(axis) - len(axis.lstrip()), "accent" if figure == "loss" else "good"
    first, last = (f"step {point.step:,}" for point in (points[0], points[-1]))
    return [
        *(
            [
                (line[:gutter] + "│", "dim"),
                (line[gutter:] if letters else line[gutter:].replace(" ", _NO_DOTS), tone),
            ]
            for line in body
        ),
        [(axis[:gutter] + "└" + axis[gutter:], "dim")],
        [((" " * gutter + first).ljust(width - len(last) - 2) + " " + last, "dim")],
    ]


def attention(picture: FleetPicture, states: Mapping[str, str]) -> Items:
    """Return the nodes that are not in order, worst first."""
    order = list(MARKS)
    found = [pair for pair in states.items() if pair[1] not in ("training", "spare", "idle")]
    return {
        Subject("node", name): [
            [
                MARKS[state],
                (f" {name} {state} ", ""),
                (picture.nodes[name].why.removeprefix(f"{state}: "), "dim"),
            ]
        ]
        for name, state in sorted(found, key=lambda pair: order.index(pair[1]))
    }


def incidents(picture: FleetPicture) -> Items:
    """Return the open incidents with the recommended action, gravest first."""
    gravity = {severity: at for at, severity in enumerate(SEVERITIES)}
    return {
        Subject("incident", row.id): [
            [
                (f"{row.severity or 'open'} ", "bad" if row.severity in ("fatal", "critical") else "warn"),
                (row.title, ""),
            ],
            [
                ("-> " + recommended(row), "accent"),
                (f"  {row.node or row.nodes}", "dim"),
            ],
        ]
        for row in sorted(without_members(picture.incidents), key=lambda row: -gravity.get(row.severity, 0))
        if row.state == "open"
    }


def recommended(row: IncidentRow) -> str:
    """Return an incident's recommended action. A replay has only the assessment."""
    return (
        row.fix.text if row.fix else (row.choice or row.decision or row.remedy or "review").replace("_", " ")
    )


def spares(picture: FleetPicture) -> Items:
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


def maintenances(picture: FleetPicture) -> Items:
    """Return the maintenances that run or are due, earliest first."""
    found: Items = {}
    for row in picture.maintenances or ():
        wait_s = row.start_unix_s - picture.t_unix_s
        progress = f"{row.state} {row.phases.get('renewed', 0)}/{sum(row.phases.values())}"
        when = f"in {units.elapsed(wait_s)}" if row.state == "scheduled" and wait_s > 0 else progress
        found[Subject("maintenance", row.id)] = [[(when, "accent")], [(f"{row.nodes} {row.work}", "")]]
    return found
