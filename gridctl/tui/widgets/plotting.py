"""Render values as a sparkline of blocks or a plot of dots. Pure functions that accept any float."""

import math
from collections.abc import Iterator, Sequence

Point = tuple[float, float | None]

BLOCKS = "▁▂▃▄▅▆▇█"
#: The same levels for terminals without blocks, as in the heat map.
DIGITS = "01234567"
#: Marks a reported value that is not finite (nan, inf).
NO_NUMBER = "!"
_DOTS = ((0x01, 0x08), (0x02, 0x10), (0x04, 0x20), (0x40, 0x80))  # of a braille character, by row and column
_FLAT = 3  #: the level used if all values are equal


def sparkline(
    values: Sequence[float | None],
    width: int,
    span: tuple[float, float] | None = None,
    *,
    ascii: bool = False,  # noqa: A002
) -> str:
    """Return a sparkline of exactly `width` cells, with the newest value at the right and None as a blank.

    If there are more values than cells, each cell shows its highest. `span` gives the values of the lowest
    and highest level; the default is the range of `values`.
    """
    if width <= 0:
        return ""
    glyphs = DIGITS if ascii else BLOCKS
    finite = [value for value in values if value is not None and math.isfinite(value)]
    low, high = span or (min(finite, default=0.0), max(finite, default=0.0))
    line = []
    for place in range(min(width, len(values))):
        first, last = (len(values) * at // min(width, len(values)) for at in (place, place + 1))
        line.append(_cell(values[first:last], low, high, glyphs))
    return "".join(line).rjust(width)


def _cell(values: Sequence[float | None], low: float, high: float, glyphs: str) -> str:
    known = [value for value in values if value is not None]
    if not known:
        return " "
    if not all(map(math.isfinite, known)):
        return NO_NUMBER
    share = _share(max(known), low, high)
    return glyphs[_FLAT if share is None else min(len(glyphs) - 1, int(share * len(glyphs)))]


def _share(value: float, low: float, high: float) -> float | None:
    """Return a value's position from `low` (0) to `high` (1); None if equal. Halving avoids overflow."""
    extent = high / 2 - low / 2
    return min(1.0, max(0.0, (value / 2 - low / 2) / extent)) if extent > 0 else None


def stretched(values: Sequence[float | None], width: int) -> list[float | None]:
    """Resample to exactly `width` values. Each is the highest that it covers, so no spike is lost."""
    edges = [(len(values) * at // width, len(values) * (at + 1) // width) for at in range(width)]
    return [max((v for v in values[a : max(b, a + 1)] if v is not None), default=None) for a, b in edges]


def area(values: Sequence[float | None], height: int, top: float, *, ascii: bool = False) -> list[str]:  # noqa: A002
    """Return a filled chart from 0 to `top`, a column for each value. Zero is a thin line, None a blank."""
    glyphs = " __..--##" if ascii else f" {BLOCKS}"
    eighths = [0 if v is None else 1 + math.ceil((_share(v, 0, top) or 0) * (height * 8 - 1)) for v in values]
    return ["".join(glyphs[min(8, max(0, n - 8 * row))] for n in eighths) for row in reversed(range(height))]


def plot(points: Sequence[Point], width: int, height: int, *, ascii: bool = False) -> list[str]:  # noqa: A002
    """Plot (x, value) points in `height` lines of at most `width` cells, with an axis below.

    The line is broken where a value is None. A value that is not finite is marked on the axis.
    """
    if width <= 0 or height <= 0:
        return []
    placed = sorted((x, value) for x, value in points if math.isfinite(x) and value is not None)
    finite = [value for _, value in placed if math.isfinite(value)]
    low, high = min(finite, default=0.0), max(finite, default=0.0)
    labels = (f"{high:.5g}", f"{low:.5g}") if finite else ("", "")
    gutter = max(map(len, labels)) + 1
    if width - gutter < 8:
        labels, gutter = ("", ""), 0
    canvas = _Canvas(width - gutter, height - 1, ascii)
    canvas.draw([point for point in points if math.isfinite(point[0])], low, high)
    lines = canvas.lines()
    named = {0: labels[0], len(lines) - 1: labels[1] if len(lines) > 1 else labels[0]}
    body = [
        f"{named.get(at, ''):>{max(0, gutter - 1)}}{' ' if gutter > 0 else ''}{line}"
        for at, line in enumerate(lines)
    ]
    return [*body, " " * gutter + canvas.axis()]


class _Canvas:
    """A grid of dots: 2 by 4 per cell in braille, one per cell in ASCII."""

    def __init__(self, width: int, height: int, ascii: bool) -> None:  # noqa: A002
        self._ascii = ascii
        self._across, self._down = (1, 1) if ascii else (2, 4)
        self._width, self._height = width, height
        self._spans: dict[int, tuple[int, int]] = {}  # dot column -> its upper and lower row
        self._marks: set[int] = set()

    def draw(self, points: Sequence[Point], low: float, high: float) -> None:
        ordered = sorted(points, key=lambda point: point[0])
        if not ordered:
            return
        first, last = ordered[0][0], ordered[-1][0]
        before: tuple[int, int] | None = None
        for x, value in ordered:
            across = _share(x, first, last)
            column = round((1.0 if across is None else across) * (self._width * self._across - 1))
            if value is None or not math.isfinite(value):
                self._marks |= {column // self._across} if value is not None else set()
                before = None
                continue
            up = _share(value, low, high)
            row = round((1 - (0.5 if up is None else up)) * (self._height * self._down - 1))
            for at, upper, lower in _line(before or (column, row), (column, row)):
                top, bottom = self._spans.get(at, (upper, lower))
                self._spans[at] = (min(top, upper), max(bottom, lower))
            before = (column, row)

    def lines(self) -> list[str]:
        cells = [[0] * self._width for _ in range(self._height)]
        for column, (upper, lower) in self._spans.items():
            x = column // self._across
            for row in range(max(0, upper), min(lower + 1, self._height * self._down)):
                cells[row // self._down][x] |= 1 if self._ascii else _DOTS[row % 4][column % 2]
        return ["".join(map(self._glyph, line)).rstrip() for line in cells]

    def axis(self) -> str:
        rule = "-" if self._ascii else "─"
        return "".join(NO_NUMBER if at in self._marks else rule for at in range(self._width))

    def _glyph(self, dots: int) -> str:
        return " " if not dots else "*" if self._ascii else chr(0x2800 + dots)


def _line(start: tuple[int, int], end: tuple[int, int]) -> Iterator[tuple[int, int, int]]:
    """Yield (column, upper row, lower row) for a line between two dots. Two columns share each step."""
    across, down = end[0] - start[0], end[1] - start[1]
    if not across:
        yield start[0], min(start[1], end[1]), max(start[1], end[1])
    for at in range(across):
        here, there = (start[1] + round(down * offset / across) for offset in (at, at + 1))
        if here <= there:
            middle = (here + there) // 2
            yield start[0] + at, here, middle
            yield start[0] + at + 1, min(middle + 1, there), there
        else:
            middle = (here + there + 1) // 2
            yield start[0] + at, middle, here
            yield start[0] + at + 1, there, max(middle - 1, there)
