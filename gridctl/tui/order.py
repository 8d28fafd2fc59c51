"""Which rows a table shows, and in what order: sorted and filtered, unless they are held where they are."""

from collections.abc import Callable, Iterable, Sequence
from itertools import filterfalse
from typing import Any, Generic, TypeVar

T = TypeVar("T")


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
        self.at: dict[str, int] = {}  #: where each of `keys` is
        self._key = key
        self._values: dict[str, Any] = {}  # what rows are sorted by
        self._ranked: list[str] = []  # all rows in order: another filter sorts nothing
        self._hidden: set[str] = set()

    def take(self, rows: Sequence[T], changed: Iterable[str] | None, held: bool) -> set[str]:
        """New contents; the keys of rows that look different now. `changed` None: every row may be.

        Where `changed` is given, rows that are in both have the order they had.
        """
        before, self.rows = self.rows, dict(zip(map(self._key, rows), rows, strict=True))
        same = list(before) == list(self.rows)
        gone = set() if same else before.keys() - self.rows.keys()
        new = set() if same else self.rows.keys() - before.keys()
        touched = set(self.rows) if changed is None else {key for key in changed if key in self.rows} | new
        if held:
            self.gone.update((key, before[key]) for key in gone if key in self.at)
        for key in new:
            self.gone.pop(key, None)
        for key in gone:
            self._values.pop(key, None)
        values, hidden = self._valued(touched), self._unfit(touched)
        moved = not same or not values.items() <= self._values.items()
        chosen = hidden != self._hidden & touched
        self._values.update(values)
        self._hidden -= touched | gone
        self._hidden |= hidden
        if moved:
            self._rank()
        return touched | gone | self.settle(held) if moved or chosen else touched

    def settle(self, held: bool) -> set[str]:
        """Every row to its place, or, while they are held, new ones to the end. The keys of rows let go."""
        if held:
            stay = [key for key in self.keys if key in self.rows or key in self.gone]
            self._arrange(stay + [key for key in self._sorted() if key not in self.at])
            return set()
        released = set(self.gone)
        self.gone.clear()
        self._arrange(self._sorted())
        return released

    def sort(self) -> None:
        """Sort anew, by what `value` and `descending` are now."""
        self._values = self._valued(self.rows)
        self._rank()
        self.settle(held=False)

    def choose(self) -> None:
        """Choose anew, by what `keep` is now."""
        self._hidden = self._unfit(self.rows)
        self.settle(held=False)

    def row(self, key: str) -> T:
        """The row `key`, as it was last if it is gone. KeyError: it is not shown."""
        return self.rows[key] if key in self.rows else self.gone[key]

    def _arrange(self, keys: list[str]) -> None:
        self.keys = keys
        self.at = dict(zip(keys, range(len(keys)), strict=True))

    def _unfit(self, keys: Iterable[str]) -> set[str]:
        rows, keep = self.rows, self.keep
        return set() if keep is None else {key for key in keys if not keep(rows[key])}

    def _valued(self, keys: Iterable[str]) -> dict[str, Any]:
        rows, value_of = self.rows, self.value
        if value_of is None:
            return dict.fromkeys(keys)
        # What is not a number is not known either; it would spoil the order of all others.
        return {key: value if (value := value_of(rows[key])) == value else None for key in keys}

    def _rank(self) -> None:
        """By value, None last in either direction; those that are equal as they came."""
        values = self._values
        self._ranked = [key for key in self.rows if values[key] is not None]
        self._ranked.sort(key=values.__getitem__, reverse=self.descending)
        if len(self._ranked) < len(self.rows):
            self._ranked += [key for key in self.rows if values[key] is None]

    def _sorted(self) -> list[str]:
        return list(filterfalse(self._hidden.__contains__, self._ranked))
