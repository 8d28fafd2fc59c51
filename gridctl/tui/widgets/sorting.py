"""Which rows a table shows, and in what order: sorted and filtered, unless they are held where they are.

What is known of rows stands in lists, in the order in which they came: over 10,000 rows every pass that
looks them up by name takes a tenth of the time that a key may.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Places(Mapping[str, int]):
    """Where each of some keys is. One is looked for when it is asked for: few ever are."""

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
    """Rows by key, and `keys`: those that are shown, in order.

    Set from outside are `keep`, and then `choose` is called; `value` and `descending`, and then `sort`.
    """

    def __init__(self, key: Callable[[T], str]) -> None:
        self.keep: Callable[[T], bool] | None = None
        self.value: Callable[[T], Any] | None = None  #: what to sort by; None: as the rows came
        self.descending = False
        self.rows: dict[str, T] = {}
        self.gone: dict[str, T] = {}  #: that are no more, but stay in sight until rows are held no longer
        self.keys: list[str] = []
        self.at = Places([])  #: where each of `keys` is
        self._key = key
        self._came: dict[str, int] = {}  # of each row where it stands in the lists below
        self._names: list[str] = []
        self._values: list[Any] = []  # what rows are sorted by
        self._kept: list[bool] = []
        self._ranked: Sequence[int] = ()  # all rows in order: another filter sorts nothing

    def take(self, rows: Sequence[T], changed: Iterable[str] | None, held: bool) -> set[str]:
        """New contents; the keys of rows that look different now. `changed` None: every row may be."""
        names = list(map(self._key, rows))
        if changed is not None and names == self._names:
            return self._take_some(rows, self._came.keys() & changed, held)
        before, self.rows = self.rows, dict(zip(names, rows, strict=True))
        gone, new = before.keys() - self.rows.keys(), self.rows.keys() - before.keys()
        if held:
            self.gone.update((key, before[key]) for key in gone.intersection(self.keys))
        for key in new:
            self.gone.pop(key, None)
        self._names = list(self.rows)
        self._came = dict(zip(self._names, range(len(self._names)), strict=True))
        self._values, self._kept = self._valued(self.rows.values()), self._fitting(self.rows.values())
        self._rank()
        touched = set(self.rows) if changed is None else (self.rows.keys() & changed) | new
        return touched | gone | self.settle(held)

    def _take_some(self, rows: Sequence[T], touched: set[str], held: bool) -> set[str]:
        places = sorted(map(self._came.__getitem__, touched))
        theirs = [rows[at] for at in places]
        self.rows.update(zip(map(self._names.__getitem__, places), theirs, strict=True))
        moved = _put(self._values, places, self._valued(theirs))
        chosen = _put(self._kept, places, self._fitting(theirs))
        if moved:
            self._rank()
        return touched | self.settle(held) if moved or chosen else touched

    def settle(self, held: bool) -> set[str]:
        """Every row to its place, or, while they are held, new ones to the end. The keys of rows let go."""
        if held:
            stay = [key for key in self.keys if key in self.rows or key in self.gone]
            self._arrange(list(dict.fromkeys(stay + self._sorted())))
            return set()
        released = set(self.gone)
        self.gone.clear()
        self._arrange(self._sorted())
        return released

    def sort(self) -> None:
        """Sort anew, by what `value` and `descending` are now."""
        self._values = self._valued(self.rows.values())
        self._rank()
        self.settle(held=False)

    def choose(self) -> None:
        """Choose anew, by what `keep` is now."""
        self._kept = self._fitting(self.rows.values())
        self.settle(held=False)

    def row(self, key: str) -> T:
        """The row `key`, as it was last if it is gone. KeyError: it is not shown."""
        return self.rows[key] if key in self.rows else self.gone[key]

    def _arrange(self, keys: list[str]) -> None:
        self.keys, self.at = keys, Places(keys)

    def _fitting(self, rows: Collection[T]) -> list[bool]:
        return list(map(self.keep, rows)) if self.keep else [True] * len(rows)

    def _valued(self, rows: Collection[T]) -> list[Any]:
        if self.value is None:
            return [None] * len(rows)
        # What is not a number is not known either; it would spoil the order of all others.
        return [value if value == value else None for value in map(self.value, rows)]

    def _rank(self) -> None:
        """By value, None last in either direction; those that are equal as they came."""
        values = self._values
        known = [at for at, value in enumerate(values) if value is not None]
        known.sort(key=values.__getitem__, reverse=self.descending)
        unknown = [at for at, value in enumerate(values) if value is None] if len(known) < len(values) else []
        self._ranked = known + unknown

    def _sorted(self) -> list[str]:
        kept = compress(self._ranked, map(self._kept.__getitem__, self._ranked))
        return list(map(self._names.__getitem__, kept))


def _put(values: list[T], places: Sequence[int], new: Sequence[T]) -> bool:
    """Whether that has changed any."""
    if list(map(values.__getitem__, places)) == new:
        return False
    for at, value in zip(places, new, strict=True):
        values[at] = value
    return True
