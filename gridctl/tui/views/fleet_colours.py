"""The fleet heat map's colour modes, each of which shows one quantity."""

from collections.abc import Callable, Iterable, Sequence
from functools import cache, lru_cache
from operator import attrgetter
from statistics import median
from string import ascii_lowercase

from gridctl.model.display.live import LETTERS, FleetPicture, NodeRow
from gridctl.tui.views.related import jobs_of
from gridctl.tui.widgets.heatmap import Cell, Group
from gridctl.tui.widgets.text import short

#: Colour level by letter; unmonitored GPUs have a colour of their own.
_LEVELS = {
    LETTERS[""]: 0,
    LETTERS["info"]: 1,
    LETTERS["warning"]: 4,
    LETTERS["critical"]: 6,
    LETTERS["fatal"]: 7,
}
#: The range of each quantity that spans all levels.
_TEMP_C, _POWER_W, _UTIL_PCT, _RISK = (40.0, 95.0), (100.0, 1000.0), (0.0, 100.0), (0.0, 100.0)
#: The range of step times, relative to the job's median.
_SLOWER = (1.0, 2.0)
_JOBS_MAX, _JOB_CELLS = 6, 16
_BLIND: Cell = (7, LETTERS["blind"])

Cells = Callable[[NodeRow], Sequence[Cell]]


def groups(rows: Iterable[NodeRow]) -> list[Group]:
    """Group the nodes by rack, both sorted by name."""
    racks: dict[str, list[str]] = {}
    for rack, name in sorted(map(attrgetter("rack", "name"), rows)):
        racks.setdefault(rack, []).append(name)
    return [Group(rack or "no rack", nodes) for rack, nodes in racks.items()]


def colours(picture: FleetPicture, mode: str) -> Callable[[str], Sequence[Cell]]:
    """Return a lazy, cached function from a node's name to its cells. `mode` is one of `MODES`."""
    cells = MODES[mode](picture)
    return cache(lambda name: cells(picture.nodes[name]) or (_BLIND,))


def _verdict(row: NodeRow) -> Sequence[Cell]:
    return _lettered(row.devices)


@lru_cache(maxsize=1024)
def _lettered(devices: str) -> Sequence[Cell]:
    return tuple((_LEVELS.get(letter, 7), letter) for letter in devices)


def _risk(row: NodeRow) -> Sequence[Cell]:
    unseen = row.unmonitored and row.verdict == "blind"  # its low risk is a lack of evidence
    return (_cell(None if unseen else row.risk, _RISK),) * max(1, row.gpus)


def _cell(value: float | None, span: tuple[float, float]) -> Cell:
    """Return a value's cell. Its letter is the level's digit, so it is readable without colour."""
    if value is None:
        return _BLIND
    low, high = span
    level = min(7, max(0, int(8 * (value - low) / (high - low))))
    return (level, str(level) if level else LETTERS[""])


def _each(values: Callable[[NodeRow], list[int | None]], span: tuple[float, float]) -> Cells:
    cell = lru_cache(maxsize=4096)(lambda value: _cell(value, span))
    return lambda row: tuple(map(cell, values(row)))


def _span(span: tuple[float, float], unit: str) -> str:
    """Return a range's legend: the values at which levels 1 and 7 begin."""
    low, high = span
    return f"1 to 7: {low + (high - low) / 8:.3g} to {high - (high - low) / 8:.3g} {unit}"


def _by_job(picture: FleetPicture) -> Cells:
    """Show a letter for each job. A shared node has the letters of all its jobs, an idle one none."""
    letters = _letters(picture)

    def cells(row: NodeRow) -> Sequence[Cell]:
        job_cells = [letters.get(job, _BLIND) for job in jobs_of(row)] or [(0, LETTERS[""])]
        return tuple(job_cells[at % len(job_cells)] for at in range(max(row.gpus, len(job_cells))))

    return cells


def _letters(picture: FleetPicture) -> dict[str, Cell]:
    """Return each job's cell. Colours repeat, from the calm end of the scale; the letter identifies it."""
    jobs = sorted(job.name for job in picture.jobs if job.ranks)
    return {job: (1 + at % 3, ascii_lowercase[at % 26]) for at, job in enumerate(jobs)}


def _by_step(picture: FleetPicture) -> Cells:
    """Colour by how much slower a node's slowest rank is than the median node of its job."""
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


def _row_by_row(cells: Cells) -> Callable[[FleetPicture], Cells]:
    return lambda _: cells


#: Colour modes: each maps the fleet state to a function that returns a row's cells.
MODES: dict[str, Callable[[FleetPicture], Cells]] = {
    "verdict": _row_by_row(_verdict),
    "risk": _row_by_row(_risk),
    "temperature": _row_by_row(_each(lambda row: row.temp_c, _TEMP_C)),
    "power": _row_by_row(_each(lambda row: row.power_w, _POWER_W)),
    "utilisation": _row_by_row(_each(lambda row: row.util_pct, _UTIL_PCT)),
    "job": _by_job,
    "step time": _by_step,
}
_LEGENDS = {
    "verdict": "i info, w warning, c critical, f fatal",
    "risk": _span(_RISK, "of 100"),
    "temperature": _span(_TEMP_C, "°C"),
    "power": _span(_POWER_W, "W"),
    "utilisation": _span(_UTIL_PCT, "%"),
    "step time": _span(_SLOWER, "times the job's median"),
}


def legend(picture: FleetPicture, mode: str) -> str:
    """Return the legend of a mode."""
    if mode == "job":
        jobs = [f"{letter}: {short(job, _JOB_CELLS)}" for job, (_, letter) in _letters(picture).items()]
        text = " ".join(jobs[:_JOBS_MAX]) + (" ..." if len(jobs) > _JOBS_MAX else "") or "no active ranks"
    else:
        text = _LEGENDS[mode]
    return f"{text}, {LETTERS['blind']}: no data"
