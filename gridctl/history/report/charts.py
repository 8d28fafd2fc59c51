"""Chart blocks of a document. They hold numbers only: each output format draws them in its own way."""

from collections.abc import Sequence

import msgspec


class ChartShare(msgspec.Struct, frozen=True):
    """One share of a whole."""

    label: str
    value: float


class Stack(msgspec.Struct, frozen=True):
    """A stacked bar of parts that add up to a whole."""

    title: str
    unit: str
    parts: Sequence[ChartShare]


class Bar(msgspec.Struct, frozen=True):
    """A value, None if unknown, and its interval. A `mark`, such as "least cost", highlights the bar."""

    label: str
    value: float | None
    low: float | None = None
    high: float | None = None
    mark: str = ""


class Bars(msgspec.Struct, frozen=True):
    """Bars on one scale that includes zero."""

    title: str
    unit: str
    bars: Sequence[Bar]


class Point(msgspec.Struct, frozen=True):
    """The P10, P50 and P90 of one period."""

    label: str
    low: float
    middle: float
    high: float


class Band(msgspec.Struct, frozen=True):
    """A range over evenly spaced periods, optionally against a level such as a budget."""

    title: str
    unit: str
    points: Sequence[Point]
    limit: float | None = None
    limit_label: str = "budget"


class Swing(msgspec.Struct, frozen=True):
    """The result with one input at its low value, and at its high value."""

    label: str
    at_low: float
    at_high: float


class Tornado(msgspec.Struct, frozen=True):
    """How far each input moves a result from `base`."""

    title: str
    unit: str
    base: float
    swings: Sequence[Swing]

    @property
    def ranked(self) -> list[Swing]:
        """The swings, widest first."""
        return sorted(self.swings, key=lambda swing: -abs(swing.at_high - swing.at_low))


Chart = Stack | Bars | Band | Tornado
