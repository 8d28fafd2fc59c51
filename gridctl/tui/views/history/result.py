"""A query's rows, and how their values read. Pure."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gridagent.common.plural import plural
from gridctl.common.cells import flatten
from gridctl.model.display import units
from gridctl.tui.data.times import utc

#: The most rows shown. An export has them all.
ROWS_MAX = 10_000


@dataclass(frozen=True)
class Result:
    """Rows of the types that JSON has. With `sql`, they are only its first `ROWS_MAX + 1`."""

    names: Sequence[str] = ()
    rows: Sequence[Sequence[Any]] = ()
    sql: str = ""
    meanings: Mapping[str, str] = field(default_factory=dict)  #: of the columns

    @property
    def capped(self) -> bool:
        """Return whether there are more rows than are shown."""
        return len(self.rows) > ROWS_MAX

    @property
    def count_text(self) -> str:
        """Return how many rows are shown."""
        return f"first {ROWS_MAX:,} rows; export has all" if self.capped else plural(len(self.rows), "row")

    def is_numeric(self, at: int) -> bool:
        """Return whether a column holds quantities, judging by its first known value."""
        known = (row[at] for row in self.rows if row[at] not in (None, "nan", "inf", "-inf"))
        return not self.names[at].endswith("_unix_s") and is_number(next(known, None))


def is_number(value: Any) -> bool:
    """Return whether a value is a number, and not a truth value."""
    return type(value) in (int, float)


def shown(name: str, value: Any) -> str:
    """Format a value by the unit that ends its column's name. The text is not escaped."""
    if not is_number(value):
        return "-" if value is None else str(flatten(value))
    if name.endswith("_unix_s"):
        return utc(value)
    if name.endswith("_s") and "per_" not in name and abs(value) < 1e12:
        return units.elapsed(value) if value >= 120 else f"{value:.3g} s"
    if isinstance(value, int):
        return str(value)
    if name == "usd" and (value == 0 or 0.005 <= abs(value) < 1e15):
        return f"{value:,.2f}"
    return f"{value:,.0f}" if 1000 <= abs(value) < 1e15 else f"{value:.4g}"


def sort_key(value: Any) -> tuple[bool, Any] | None:
    """Return a key that orders any values of one column: numbers first."""
    return None if value is None else (False, value) if is_number(value) else (True, str(flatten(value)))
