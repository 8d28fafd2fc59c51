"""Sort and filter a table's rows, or hold them in place.

Row data is kept in lists, in arrival order: with 10,000 rows, each pass of lookups by name takes a tenth of a
key's latency budget.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Places(Mapping[str, int]):
    """Maps keys to their positions. Lookups are lazy, because few keys are ever looked up."""

    def __init__(self, keys: list[str]) -> None:
        self._keys = keys
        self._found: dict[str, int] = {}

    def __getitem__(self, key: str) -> int:
        if key not in self._found:
            try:
                self._found[key] = self._keys.index(key)
            except ValueError:
                raise KeyError(key) from None
        return self._found[key]

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)


class Order(Generic[T]):
    """Rows by key, and in `keys` the shown ones in order.

    Call `refilter` after setting `keep`, and `sort` after setting `value` or `descending`.
    """

    def __init__(self, key: Callable[[T], str]) -> None:
        self.keep: Callable[[T], bool] | None = None
        self.value: Callable[[T], Any] | None = None  #: what to sort by; None: arrival order
        self.descending = False
        self.rows: dict[str, T] = {}
        self.gone: dict[str, T] = {}  #: removed rows that stay visible while rows are held
        self.keys: list[str] = []
        self.at = Places([])  #: where each of `keys` is
        self._key = key
        self._index_of: dict[str, int] = {}  # each row's index in the lists below
        self._names: list[str] = []
        self._values: list[Any] = []  # what rows are sorted by
        self._kept: list[bool] = []
        self._ranked: Sequence[int] = ()  # all rows in order, so that a new filter needs no sort

    def take(self, rows: Sequence[T], changed: Iterable[str] | None, held: bool) -> set[str]:
        """Replace the rows; return the keys of those to repaint. `changed` None: any may have changed."""
        names = list(map(self._key, rows))
        if changed is not None and names == self._names:
            return self._take_some(rows, self._index_of.keys() & changed, held)
        before, self.rows = self.rows, dict(zip(names, rows, strict=True))
        gone, new = before.keys() - self.rows.keys(), self.rows.keys() - before.keys()
        if held:
            self.gone.update((key, before[key]) for key in gone.intersection(self.keys))
        for key in new:
            self.gone.pop(key, None)
        self._names = list(self.rows)
        self._index_of = dict(zip(self._names, range(len(self._names)), strict=True))
        self._values, self._kept = self._sort_values(self.rows.values()), self._matching(self.rows.values())
        self._rank()
        touched = set(self.rows) if changed is None else (self.rows.keys() & changed) | new
        return touched | gone | self.settle(held)

    def _take_some(self, rows: Sequence[T], touched: set[str], held: bool) -> set[str]:
        places = sorted(map(self._index_of.__getitem__, touched))
        changed_rows = [rows[at] for at in places]
        self.rows.update(zip(map(self._names.__getitem__, places), changed_rows, strict=True))
        moved = _put(self._values, places, self._sort_values(changed_rows))
        chosen = _put(self._kept, places, self._matching(changed_rows))
        if moved:
            self._rank()
        return touched | self.settle(held) if moved or chosen else touched

    def settle(self, held: bool) -> set[str]:
        """Reorder the rows or, if they are held, append new ones. Return the keys of the rows dropped."""
        if held:
            stay = [key for key in self.keys if key in self.rows or key in self.gone]
            self._arrange(list(dict.fromkeys(stay + self._sorted())))
            return set()
        released = set(self.gone)
        self.gone.clear()
        self._arrange(self._sorted())
        return released

    def sort(self) -> None:
        """Sort again by the current `value` and `descending`."""
        self._values = self._sort_values(self.rows.values())
        self._rank()
        self.settle(held=False)

    def refilter(self) -> None:
        """Filter again by the current `keep`."""
        self._kept = self._matching(self.rows.values())
        self.settle(held=False)

    def row(self, key: str) -> T:
        """Return the row `key`, or its last version if it is gone. Raises `KeyError` if it is not shown."""
        return self.rows[key] if key in self.rows else self.gone[key]

    def _arrange(self, keys: list[str]) -> None:
        self.keys, self.at = keys, Places(keys)

    def _matching(self, rows: Collection[T]) -> list[bool]:
        return list(map(self.keep, rows)) if self.keep else [True] * len(rows)

    def _sort_values(self, rows: Collection[T]) -> list[Any]:
        if self.value is None:
            return [None] * len(rows)
        # Treat NaN as unknown; it would break the order of the other values.
        return [value if value == value else None for value in map(self.value, rows)]

    def _rank(self) -> None:
        """Sort stably by value, with None last in either direction."""
        values = self._values
        known = [at for at, value in enumerate(values) if value is not None]
        known.sort(key=values.__getitem__, reverse=self.descending)
        unknown = [at for at, value in enumerate(values) if value is None] if len(known) < len(values) else []
        self._ranked = known + unknown

    def _sorted(self) -> list[str]:
        kept = compress(self._ranked, map(self._kept.__getitem__, self._ranked))
        return list(map(self._names.__getitem__, kept))


def _put(values: list[T], places: Sequence[int], new: Sequence[T]) -> bool:
    """Store `new` at `places` in `values`. Return whether any value changed."""
    if list(map(values.__getitem__, places)) == new:
        return False
    for at, value in zip(places, new, strict=True):
        values[at] = value
    return True
