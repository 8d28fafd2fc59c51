"""Draw a node's readings: a table of its GPUs, and charts of one device. No I/O."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from textual.content import Content

from gridagent.wire import DeviceReadings
from gridctl.model.display.live import LETTERS, NodeRow
from gridctl.model.health.devices import NodeDevices, recent_errors
from gridctl.tui.views.base import Subject
from gridctl.tui.views.hardware.boxes import FRAME_CELLS, MARK_CELLS, Box, Line, Link, toned
from gridctl.tui.widgets.plotting import area, sparkline, stretched
from gridctl.tui.widgets.text import fitted

GPUS_MAX = 64
LETTER_TONES = {".": "good", "w": "warn", "c": "bad", "f": "bad", "?": "blind"}
LETTER_WORDS = {letter: word for word, letter in LETTERS.items()} | {".": "nothing", "?": "unknown"}
_LEAD_CELLS, _AXIS_CELLS = 14, 5
#: A shorter past is padded to this many entries, so that one reading does not fill a chart.
_ENTRIES_MIN = 12


class Figure(NamedTuple):
    """A charted series."""

    name: str
    title: str
    heading: str = ""
    unit: str = ""
    cells: int = 0
    tone: str = "accent"
    top: float = 1.0  #: the scale reaches at least this
    limit: str = ""  #: the reading that bounds it
    per_unit: int = 1

    def now(self, device: DeviceReadings) -> float | None:
        """Return the current value; for errors, their sum over the chart."""
        return recent_errors(device) if self.name == "errors" else device.values.get(self.name)

    def text(self, value: float | None) -> str:
        """Format a value with its unit."""
        return "?" if value is None else f"{self.digits(value)} {self.unit}".rstrip()

    def digits(self, value: float) -> str:
        """Format a value in about four cells."""
        value /= self.per_unit
        if abs(value) >= 1e4:
            return f"{value / 1e3:.0f}k" if abs(value) < 1e6 else f"{value / 1e6:.3g}M"
        return f"{value:.0f}" if value >= 10 else f"{round(value, 1):g}"

    def scale(self, devices: Sequence[DeviceReadings]) -> float:
        """Return a top that suits all these devices, so that they can be compared."""
        seen = (v for one in devices for v in (*one.past.get(self.name, ()), one.values.get(self.limit)))
        unbounded = self.per_unit > 1 and not any(self.limit in one.values for one in devices)
        highest: float = max([self.top, *(v for v in seen if v)])
        return highest * (1.25 if unbounded else 1)  # or it would look full

    def tone_of(self, device: DeviceReadings) -> str:
        """Return the chart's colour. Errors have none while there are none."""
        return "warn" if self.name == "errors" and recent_errors(device) else self.tone


_ERRORS = Figure("errors", "Errors", "ERR", cells=5, tone="dim")
GPU_FIGURES = (
    Figure("temp_c", "Temperature", "TEMP", "°C", 7, top=100),
    Figure("power_w", "Power", "POWER", "W", 7, limit="power_limit_w"),
    Figure("util_pct", "Busy", "BUSY", "%", 6, top=100),
    Figure("mem_used_mib", "Memory", "MEMORY", "GiB", 8, limit="mem_total_mib", per_unit=1024),
    _ERRORS,
    Figure("processes", "Processes", "PROC", cells=5, top=4),
)
HOST_FIGURES = (
    Figure("load1", "Load"),
    Figure("mem_avail_mib", "Free RAM", unit="GiB", limit="mem_total_mib", per_unit=1024),
    Figure("disk_free_mib", "Free disk", unit="GiB", per_unit=1024),
)


def span_text(found: NodeDevices) -> str:
    """Return how far back the node's charts reach."""
    span_s = _entries(found) * found.report.every_s
    return f"last {span_s / 60:.0f} min" if span_s >= 120 else f"last {span_s:.0f} s" if span_s else ""


def _entries(found: NodeDevices) -> int:
    return max([_ENTRIES_MIN, *(len(s) for one in found.report.devices.values() for s in one.past.values())])


def _series(device: DeviceReadings, figure: Figure, entries: int, width: int) -> list[float | None]:
    past = device.past.get(figure.name, [])
    return stretched([*[None] * (entries - len(past)), *past], width)


def gpu_table(row: NodeRow, found: NodeDevices, width: int, ascii: bool) -> Iterator[Line]:  # noqa: A002
    """Yield a heading and a line for each GPU. The row's own figures need no answer from the node."""
    room = width - FRAME_CELLS - MARK_CELLS - _LEAD_CELLS - sum(figure.cells for figure in GPU_FIGURES)
    charted = GPU_FIGURES if room >= 42 else GPU_FIGURES[:5] if room >= 20 else ()
    gap = 4 if room >= 90 else 1
    cells, entries = room // max(1, len(charted)) - gap, _entries(found)
    gpus = [found.readings(f"gpu:{number}") for number in range(min(len(row.devices), GPUS_MAX))]
    tops = {figure: figure.scale(gpus) for figure in charted}
    headings = (f.heading.rjust(f.cells + (cells + gap if f in charted else 0)) for f in GPU_FIGURES)
    yield toned(f"  {'GPU FOUND':<{_LEAD_CELLS}}{''.join(headings)}", "dim")
    for number, (gpu, letter) in enumerate(zip(gpus, row.devices, strict=False)):
        state = fitted(f"{letter} {LETTER_WORDS.get(letter, '')}", _LEAD_CELLS - 4)
        line = Content(f"{number:<4}") + toned(state, LETTER_TONES.get(letter, ""))
        for figure in GPU_FIGURES:
            streamed = getattr(row, figure.name, [])[number : number + 1]
            if figure in charted:
                # The highest block would touch the line above, so the scale stops short of it.
                series, span = _series(gpu, figure, entries, cells), (0.0, tops[figure] * 1.3)
                line += toned(
                    " " * gap + sparkline(series, cells, span, ascii=ascii), f"{figure.tone_of(gpu)} 70%"
                )
            line += figure.text(streamed[0] if streamed else figure.now(gpu)).rjust(figure.cells)
        yield Link(line, Subject("gpu", f"{row.name}/{number}"))
    if len(row.devices) > GPUS_MAX:
        yield f"and {len(row.devices) - GPUS_MAX} more"


def chart(found: NodeDevices, name: str, figure: Figure, size: tuple[int, int], ascii: bool) -> Box:  # noqa: A002
    """Return the chart of one figure of a device. `size` is the box's width and the chart's height."""
    device, (width, height) = found.readings(name), size
    now, limit, top = figure.now(device), device.values.get(figure.limit), figure.scale([device])
    value = f"{figure.digits(now)}/{figure.text(limit)}" if limit and now is not None else figure.text(now)
    known = [past for past in device.past.get(figure.name, ()) if past is not None]
    if not known:
        return Box(f"{figure.title} {value}", [toned("no readings" if now is None else "no past", "dim")])
    series = _series(device, figure, _entries(found), max(1, width - FRAME_CELLS - _AXIS_CELLS))
    labels = {height - 1: "0", 0: figure.digits(top)}
    lines = [
        toned(f"{labels.get(at, ''):>4} ", "dim")
        + toned(line, f"{figure.tone_of(device)} {100 - 65 * at // height}%")
        for at, line in enumerate(area(series, height, top, ascii=ascii))
    ]
    note = f"{figure.digits(min(known))} to {figure.text(max(known))}"
    if figure is _ERRORS:
        note += f" per {found.report.every_s:g} s"
    if width > 50:
        note = f"{'host' if name == 'node' else name}, {span_text(found)}: {note}"
    return Box(f"{figure.title} {value}", lines, note)
