"""A number with its interval and its origin."""

from collections.abc import Iterable, Iterator
from typing import Any, Final, Literal

import msgspec

from gridctl.model.display import units

Source = Literal["measured", "configured", "prior"]
MEASURED: Final = "measured"
CONFIGURED: Final = "configured"
PRIOR: Final = "prior"
_STRONGEST_FIRST: tuple[Source, ...] = (MEASURED, CONFIGURED, PRIOR)

#: The unit of a share from 0 to 1, which prints as a percentage.
FRACTION = "fraction"

TOO_LITTLE = "too little data"
EVENTS_MIN = 5
NODE_DAYS_MIN = 100
#: Below this, the time of a write is that of opening and syncing a file, not of its bytes.
WRITTEN_BYTES_MIN = 10**9
#: The share of a job's GPU-hours, or of a score's weights, that must be known.
KNOWN_SHARE_MIN = 0.5


class Figure(msgspec.Struct, frozen=True, kw_only=True):
    """A value and its interval: 90 %, unless `basis` says otherwise."""

    value: float
    low: float
    high: float
    unit: str
    source: Source
    basis: str = ""  #: what it rests on

    @property
    def text(self) -> str:
        """The value with its unit."""
        return amount(self.value, self.unit, self._digits)

    @property
    def interval(self) -> str:
        """The interval, or "" for an exact value."""
        low, high = (_bare(end, self.unit, self._digits) for end in (self.low, self.high))
        return "" if low == high else f"{low} to {high}"

    @property
    def _digits(self) -> int:
        """A count or a value that somebody typed is not rounded: 4,096 nodes are not 4,100."""
        return 6 if self.low == self.high == float(f"{self.value:.6g}") else 3

    def __str__(self) -> str:
        return f"{self.text} ({self.interval})" if self.interval else self.text


def amount(value: float, unit: str = "", digits: int = 3) -> str:
    """Format a number with its unit: $1,230, $2.50/GPU-h, 2.31 %, 12 nodes."""
    rest = "" if unit == FRACTION else unit[3:] if unit.startswith("USD") else f" {unit}"
    return (_bare(value, unit, digits) + rest).rstrip()


def _bare(value: float, unit: str, digits: int) -> str:
    if unit == FRACTION:
        while value < 1 and digits < 9 and units.amount(value * 100, digits) == "100":
            digits += 1  # nearly all is not all
        return f"{units.amount(round(value * 100, 9) + 0.0, digits)} %"
    value = round(value, 9) + 0.0  # neither -0 nor a row of zeros
    if not unit.startswith("USD"):
        return units.amount(value, digits)
    text = units.amount(abs(value), digits)
    return f"{'-' if value < 0 else ''}${text}{'0' if text[-2:-1] == '.' else ''}"


def exact(value: float, unit: str, source: Source, basis: str = "") -> Figure:
    """Return a figure without uncertainty."""
    return Figure(value=value, low=value, high=value, unit=unit, source=source, basis=basis)


def weakest(figures: Iterable[Figure]) -> Source:
    """Return the source of a result: what rests on a prior is never measured."""
    return max((figure.source for figure in figures), key=_STRONGEST_FIRST.index, default=MEASURED)


def derived(
    value: float, low: float, high: float, unit: str, rests_on: Iterable[Figure], basis: str = ""
) -> Figure:
    """Return a result with the weakest source of its inputs. The interval is widened to hold the value."""
    ends = (float(low), float(value), float(high))  # numpy's numbers have no JSON
    return Figure(
        value=ends[1], low=min(ends), high=max(ends), unit=unit, source=weakest(rests_on), basis=basis
    )


def flat_rows(data: Any, path: str = "") -> Iterator[dict[str, Any]]:
    """Yield a CSV row for each figure or other value in a result's JSON."""
    if isinstance(data, dict) and tuple(data) == Figure.__struct_fields__:
        yield {"figure": path, **data}
    elif isinstance(data, dict | list):
        for key, item in data.items() if isinstance(data, dict) else _by_name(data):
            yield from flat_rows(item, f"{path}.{key}".removeprefix("."))
    else:
        yield dict.fromkeys(Figure.__struct_fields__) | {"figure": path, "value": data}


def _by_name(items: list[Any]) -> Iterable[tuple[object, Any]]:
    """Key items by their names if those tell them apart, else by position."""
    named = {item["name"]: item for item in items if isinstance(item, dict) and item.get("name")}
    return named.items() if len(named) == len(items) else enumerate(items)


def too_little(found: str, needed: str) -> str:
    """Return what is said in place of such a figure."""
    return f"{TOO_LITTLE} ({found}; it takes {needed})"
