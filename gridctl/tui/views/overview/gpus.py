"""Draw GPU readings: totals, histograms, and a card for each node. Pure."""

from collections import Counter
from collections.abc import Iterable
from itertools import chain, zip_longest
from operator import attrgetter

from gridctl.model.display.live import NodeRow
from gridctl.tui.views.overview.fleet_map import MARKS, node_state
from gridctl.tui.widgets.lines import Line
from gridctl.tui.widgets.plotting import sparkline
from gridctl.tui.widgets.text import fitted

#: Each figure's title, unit, and the least top of its histogram.
FIGURES = {
    "util_pct": ("GPUs by use", "%", 100),
    "power_w": ("GPUs by power", "W", 100),
    "temp_c": ("GPUs by temperature", "°C", 100),
}
BINS, CARD_CELLS, SUMMARY_CELLS = 5, 19, 30
_WIDE_CELLS = 28


def _is_current(row: NodeRow) -> bool:
    return not (row.silent_since_unix_s or row.stale_since_unix_s or row.state == "unreachable")


def readings(rows: Iterable[NodeRow], figure: str) -> list[int]:
    """Return the current readings: a silent node's last ones do not count."""
    values = chain.from_iterable(map(attrgetter(figure), filter(_is_current, rows)))
    return [value for value in values if value is not None]


def _number(value: float | None) -> str:
    return "  -" if value is None else f"{value:3.0f}"


def _meter(share: float, cells: int) -> Line:
    filled = max(0, min(cells, max(share > 0, round(share * cells))))
    return [("■" * filled, "accent"), ("·" * (cells - filled), "dim")]


def summary(rows: list[NodeRow]) -> tuple[int, str, str, str]:
    """Return how many GPUs report, and their mean use, total power and highest temperature."""
    use, power, temp = (readings(rows, figure) for figure in FIGURES)
    power_kw = f"{sum(power) / 1000:,.1f}" if power else "-"
    mean = _number(sum(use) / len(use) if use else None)
    hottest = _number(max(temp, default=None))
    return max(len(use), len(power), len(temp)), f"{mean} %", f"{power_kw:>6} kW", f"{hottest} °C"


def histogram(rows: Iterable[NodeRow], figure: str, width: int) -> list[Line]:
    """Return the number of GPUs in each range of a figure, highest range first."""
    if not (counts := Counter(readings(rows, figure))):
        return [[(" No GPU reports it.", "dim")]]
    _, unit, top = FIGURES[figure]
    size, bins = -(-max(top, *counts) // (10 * BINS)) * 10, [0] * BINS
    for value, count in counts.items():
        bins[max(0, min(BINS - 1, value // size))] += count
    return [
        [
            (f"{at * size}-{(at + 1) * size} {unit} ".rjust(12), "dim"),
            *_meter(bins[at] / sum(bins), width - 20),
            (f"{bins[at]:>7,}", ""),
        ]
        for at in reversed(range(BINS))
    ]


def card(row: NodeRow, width: int, height: int) -> list[Line]:
    """Return a node's card, with a line for each GPU if they fit, and else one for all."""
    state, wide = node_state(row), width >= _WIDE_CELLS
    head = [MARKS[state], (f" {row.name} ", "bold"), (state, "dim")]
    note = [(row.why or " ".join(row.ranks) or row.rack, "dim")]
    each = list(zip_longest(row.util_pct, row.temp_c, row.power_w)) if _is_current(row) else []
    if not each:
        body = [[("no GPU readings", "dim")]]
    elif len(each) < height:
        body = [
            [
                (f"{at:<2}", "dim"),
                *_meter((use or 0) / 100, width - (19 if wide else 13)),
                (f"{_number(use)}% {_number(temp)}°C" + (f" {_number(power)} W" if wide else ""), ""),
            ]
            for at, (use, temp, power) in enumerate(each)
        ]
    else:
        uses, hottest_c = readings([row], "util_pct"), max(readings([row], "temp_c"), default=None)
        text = f"{_number(sum(uses) / len(uses) if uses else None)}%{_number(hottest_c)}°C"
        body = [[(fitted(sparkline(row.util_pct, 8, (0, 100)).lstrip(), 8), "accent"), (text, "")]]
    return [head, *body, note, *[[]] * height][:height]


def card_grid(count: int, gpus: int, width: int, height: int) -> tuple[int, int] | None:
    """Return the columns and the height of the largest cards that fit; None if none do."""
    for lines in (gpus + 2, gpus + 1, 4, 3, 2):
        for cells in (_WIDE_CELLS + 1, CARD_CELLS) if lines > gpus else (CARD_CELLS,):
            columns = min(count, width // cells)
            if columns and (rows := -(-count // columns)) * lines <= height:
                return -(-count // rows), lines
    return None
