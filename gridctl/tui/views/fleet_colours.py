"""The fleet as racks of nodes of GPUs, coloured by one thing at a time."""

from collections.abc import Callable, Iterable, Sequence
from functools import cache, lru_cache
from operator import attrgetter
from statistics import median
from string import ascii_lowercase

from gridctl.model.live import LETTERS, NodeRow
from gridctl.model.live_state import Picture
from gridctl.tui.views.related import jobs_of
from gridctl.tui.widgets.heatmap import Cell, Group
from gridctl.tui.widgets.text import short

#: A letter's level; blindness has a colour of its own.
_LEVELS = {
    LETTERS[""]: 0,
    LETTERS["info"]: 1,
    LETTERS["warning"]: 4,
    LETTERS["critical"]: 6,
    LETTERS["fatal"]: 7,
}
#: From here to there a figure goes through all levels.
_TEMP_C, _POWER_W, _UTIL_PCT, _RISK = (40.0, 95.0), (100.0, 1000.0), (0.0, 100.0), (0.0, 100.0)
#: Of a step, beside the usual one.
_SLOWER = (1.0, 2.0)
_JOBS_MAX, _JOB_CELLS = 6, 16
_BLIND: Cell = (7, LETTERS["blind"])

Cells = Callable[[NodeRow], Sequence[Cell]]


def groups(rows: Iterable[NodeRow]) -> list[Group]:
    """Racks by name, their nodes by name."""
    racks: dict[str, list[str]] = {}
    for rack, name in sorted(map(attrgetter("rack", "name"), rows)):
        racks.setdefault(rack, []).append(name)
    return [Group(rack or "no rack", nodes) for rack, nodes in racks.items()]


def colours(picture: Picture, mode: str) -> Callable[[str], Sequence[Cell]]:
    """From a node's name to its cells, made when they are asked for. `mode` is one of `MODES`."""
    cells = MODES[mode](picture)
    return cache(lambda name: cells(picture.nodes[name]) or (_BLIND,))


def _verdict(row: NodeRow) -> Sequence[Cell]:
    return _lettered(row.devices)


@lru_cache(maxsize=1024)
def _lettered(devices: str) -> Sequence[Cell]:
    return tuple((_LEVELS.get(letter, 7), letter) for letter in devices)


def _risk(row: NodeRow) -> Sequence[Cell]:
    return (_cell(row.risk, _RISK),) * max(1, row.gpus)


def _cell(value: float | None, span: tuple[float, float]) -> Cell:
    """The level of a figure; its letter is that level, so that no colour is needed."""
    if value is None:
        return _BLIND
    low, high = span
    level = min(7, max(0, int(8 * (value - low) / (high - low))))
    return (level, str(level) if level else LETTERS[""])


def _each(values: Callable[[NodeRow], list[int | None]], span: tuple[float, float]) -> Cells:
    cell = lru_cache(maxsize=4096)(lambda value: _cell(value, span))
    return lambda row: tuple(map(cell, values(row)))


def _span(span: tuple[float, float], unit: str) -> str:
    """From where on a level is one, and from where on it is the last."""
    low, high = span
    return f"1 to 7: {low + (high - low) / 8:.3g} to {high - (high - low) / 8:.3g} {unit}"


def _by_job(picture: Picture) -> Cells:
    """A letter for each job; a node that several share has the letters of all. No rank: nothing."""
    letters = _letters(picture)

    def cells(row: NodeRow) -> Sequence[Cell]:
        its = [letters.get(job, _BLIND) for job in jobs_of(row)] or [(0, LETTERS[""])]
        return tuple(its[at % len(its)] for at in range(max(row.gpus, len(its))))

    return cells


def _letters(picture: Picture) -> dict[str, Cell]:
    """Colours of jobs come from the calm end, and repeat: it is the letter that counts."""
    jobs = sorted(job.name for job in picture.jobs if job.ranks)
    return {job: (1 + at % 3, ascii_lowercase[at % 26]) for at, job in enumerate(jobs)}


def _by_step(picture: Picture) -> Cells:
    """How much slower a node's slowest rank is than the median node of its job."""
    members = {job.name: job.nodes for job in picture.jobs}

    @cache
    def usual_s(job: str) -> float:
        rows = filter(None, map(picture.nodes.get, members.get(job, ())))
        return median([row.step_s for row in rows if row.step_s] or [0.0])

    def cells(row: NodeRow) -> Sequence[Cell]:
        if not row.ranks:
            return ((0, LETTERS[""]),) * max(1, row.gpus)
        ratio = max((row.step_s / usual_s(job) for job in jobs_of(row) if usual_s(job)), default=None)
        return (_cell(ratio if row.step_s else None, _SLOWER),) * max(1, row.gpus)

    return cells


def _row_by_row(cells: Cells) -> Callable[[Picture], Cells]:
    return lambda _: cells


#: What colours mean: from the whole picture to the cells of one row.
MODES: dict[str, Callable[[Picture], Cells]] = {
    "verdict": _row_by_row(_verdict),
    "risk": _row_by_row(_risk),
    "temperature": _row_by_row(_each(lambda row: row.temp_c, _TEMP_C)),
    "power": _row_by_row(_each(lambda row: row.power_w, _POWER_W)),
    "utilisation": _row_by_row(_each(lambda row: row.util_pct, _UTIL_PCT)),
    "job": _by_job,
    "step time": _by_step,
}
_LEGENDS = {
    "verdict": "i w c f: found",
    "risk": _span(_RISK, "of 100"),
    "temperature": _span(_TEMP_C, "°C"),
    "power": _span(_POWER_W, "W"),
    "utilisation": _span(_UTIL_PCT, "%"),
    "step time": _span(_SLOWER, "times the job's median"),
}


def legend(picture: Picture, mode: str) -> str:
    """What the signs of a mode mean."""
    if mode == "job":
        jobs = [f"{letter}: {short(job, _JOB_CELLS)}" for job, (_, letter) in _letters(picture).items()]
        said = " ".join(jobs[:_JOBS_MAX]) + " ..." * (len(jobs) > _JOBS_MAX) or "no rank is at work"
    else:
        said = _LEGENDS[mode]
    return f"{said}, {LETTERS['blind']}: unheard"
