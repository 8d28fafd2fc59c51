"""Apply a filter to a table's rows."""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from operator import itemgetter
from typing import Generic, TypeVar

from gridctl.model.filter.parser import Where
from gridctl.model.filter.terms import is_timestamp
from gridctl.tui.widgets.table import Column

T = TypeVar("T")

#: Rows formatted per read-ahead batch. A key waits for at most one batch: 5 ms if all rows are new.
AHEAD_ROWS = 400
_TEXT_CACHE_MAX = 32_768


class Search(Generic[T]):
    """Caches the text of unchanged rows, because formatting 10,000 exceeds a key's latency budget.

    Two rows for which `steady` returns the same value differ only in columns with `figure` set.
    """

    def __init__(
        self, columns: Sequence[Column[T]], key: Callable[[T], str], steady: Callable[[T], object]
    ) -> None:
        self._columns, self._key, self._steady = columns, key, steady
        self._figures = [(at, column) for at, column in enumerate(columns) if column.figure]
        self._renamed = [(column, *words) for column in columns for words in column.renamed]
        self._text_cache: dict[str, tuple[T, list[str], str]] = {}
        self._as_of: object = None
        self._ahead: Iterator[T] = iter(())

    def test(self, where: Where, now_unix_s: Callable[[], float]) -> Callable[[T], bool]:
        """Return a predicate for the rows that match the filter."""
        matches = where.matches
        if where.reads_text:
            return lambda row: matches({}, self._text(row), 0.0)
        compared = [(c.key, _compared_value(c)) for c in self._columns if c.key in where.columns]
        if len(compared) == 1 and not is_timestamp(compared[0][0]):
            return _column_predicate(where, *compared[0])
        return lambda row: matches({key: value(row) for key, value in compared}, "", now_unix_s())

    def read_ahead(self, rows: Collection[T], as_of: object) -> None:
        """Format the next batch of rows while a filter is typed; each row once for every new `as_of`."""
        if as_of is not self._as_of:
            known = set(map(id, map(itemgetter(0), self._text_cache.values())))
            self._as_of, self._ahead = as_of, iter([row for row in rows if id(row) not in known])
        for row in islice(self._ahead, AHEAD_ROWS):
            self._text(row)

    def _text(self, row: T) -> str:
        key = self._key(row)
        cached = self._text_cache.get(key)
        if cached is not None and cached[0] is row:
            return cached[2]
        if cached is not None and self._steady(cached[0]) == self._steady(row):
            texts = cached[1]
            for at, column in self._figures:
                texts[at] = column.text(column.value(row))
        else:
            if len(self._text_cache) >= _TEXT_CACHE_MAX:
                self._text_cache.clear()  # most entries are for rows that are gone
            texts = [column.text(column.value(row)) for column in self._columns]
        former = [old for column, new, old in self._renamed if column.value(row) == new]
        cached = self._text_cache[key] = (row, texts, " ".join(texts + former))
        return cached[2]


def _compared_value(column: Column[T]) -> Callable[[T], object]:
    """Return what a comparison sees. It takes both spellings of a value as a list, and matches either."""
    if not (both := {words[0]: words for words in column.renamed}):
        return column.value
    return lambda row: both.get(value := column.value(row), value)


def _column_predicate(where: Where, column: str, value_of: Callable[[T], object]) -> Callable[[T], bool]:
    """Return a memoised predicate for the usual one-column filter: a column has few distinct values."""

    def fits(value: object) -> bool:
        return where.matches({column: value}, "", 0.0)

    known = lru_cache(4096, typed=True)(fits)
    return lambda row: known(value) if isinstance(value := value_of(row), (int, str)) else fits(value)
