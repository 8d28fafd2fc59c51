"""Plausible ranges of prices. One outside was probably written in another unit, or cut at a comma."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from gridctl.finops.figure import CONFIGURED, Figure
from gridctl.finops.inputs import Input, catalogue

#: Ends the basis of a price that was written with "!".
CONFIRMED = ", confirmed"

#: By the input's name, or else its unit.
_USUAL = {
    "USD/GPU-h": (0.1, 20),
    "USD/node": (3000, 2_000_000),
    "USD/kWh": (0.01, 1),
    "USD/TB": (1, 300),
    "USD/TB-month": (0.9, 700),
    "USD/month": (1000, 1_000_000_000),
    "USD": (10, 100_000),
    "adoption_usd": (1000, 10_000_000),
}


def is_plausible(wanted: Input, value: float) -> bool:
    """Return whether a price is usual. Free is, and so is whatever is no price."""
    least, most = _usual(wanted)
    return value == 0 or least <= value <= most


def likely_mark(wanted: Input, read: Callable[[str], float]) -> str:
    """Return the only decimal mark with which `read` gives a usual price, or ""."""
    marks = []
    for mark in ".,":
        with suppress(ValueError):
            if is_plausible(wanted, read(mark)):
                marks.append(mark)
    return marks[0] if len(marks) == 1 else ""


def doubts(figures: Mapping[str, Figure]) -> Iterator[tuple[str, str]]:
    """Yield the name of each unusual price that nobody has confirmed, and a warning."""
    for name, one in figures.items():
        if name not in catalogue() or one.source != CONFIGURED or one.basis.endswith(CONFIRMED):
            continue
        wanted = catalogue()[name]
        for value in [v for v in (one.value, one.low, one.high) if not is_plausible(wanted, v)][:1]:
            least, most = _usual(wanted)
            text = (
                f"{one.basis}: {name} is read as {value:,.10g} {wanted.unit}, which is implausible"
                f" (usual: {least:,} to {most:,}). Check its unit and commas,"
                " or confirm it with ! after the value in a flag, a price list or a scenario file"
            )
            yield name, text


def _usual(wanted: Input) -> tuple[float, float]:
    return _USUAL.get(wanted.name) or _USUAL.get(wanted.unit) or (0, float("inf"))
