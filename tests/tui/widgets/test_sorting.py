"""Row order, compared with a reference that sorts from scratch, and while the order is held."""

from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from gridctl.tui.widgets.sorting import Order


class Row(NamedTuple):
    name: str
    risk: float | None


ROWS = st.lists(
    st.builds(Row, st.sampled_from("abcdefgh"), st.none() | st.integers(0, 4) | st.just(float("nan"))),
    unique_by=lambda row: row.name,
    max_size=8,
)
HIGH = 2


def is_high(row: Row) -> bool:
    return row.risk is not None and row.risk >= HIGH


def reference_order(rows: list[Row], by_risk: bool, descending: bool, only_high: bool) -> list[str]:
    rows = [row for row in rows if not only_high or is_high(row)]
    if not by_risk:
        return [row.name for row in rows]
    known = [row for row in rows if row.risk is not None and row.risk == row.risk]
    known.sort(key=lambda row: row.risk or 0, reverse=descending)
    return [row.name for row in known] + [row.name for row in rows if row.name not in {k.name for k in known}]


def changes(before: list[Row], after: list[Row]) -> set[str]:
    old = {row.name: repr(row) for row in before}
    return {row.name for row in after if old.get(row.name) != repr(row)}


@given(st.lists(ROWS, min_size=1, max_size=6), st.booleans(), st.booleans(), st.booleans())
def test_matches_sorting_from_scratch(
    ticks: list[list[Row]], by_risk: bool, descending: bool, only_high: bool
) -> None:
    order: Order[Row] = Order(lambda row: row.name)
    order.keep, order.descending = (is_high if only_high else None), descending
    order.value = (lambda row: row.risk) if by_risk else None
    incremental: Order[Row] = Order(lambda row: row.name)
    incremental.keep, incremental.value, incremental.descending = order.keep, order.value, order.descending
    before: list[Row] = []
    for rows in ticks:
        order.take(rows, None, held=False)
        assert order.keys == reference_order(rows, by_risk, descending, only_high)
        assert order.at == {key: at for at, key in enumerate(order.keys)}
        # Passing the changed keys gives the same result, if the input order is stable.
        rows = sorted(rows, key=lambda row: row.name)
        touched = incremental.take(rows, changes(before, rows), held=False)
        assert incremental.keys == reference_order(rows, by_risk, descending, only_high)
        assert touched >= changes(before, rows)
        before = rows


@given(ROWS, st.lists(ROWS, min_size=1, max_size=6))
def test_held_rows_never_move(start: list[Row], ticks: list[list[Row]]) -> None:
    order: Order[Row] = Order(lambda row: row.name)
    order.value = lambda row: row.risk
    order.take(start, None, held=False)
    keys = order.keys
    for rows in ticks:
        order.take(rows, None, held=True)
        assert order.keys[: len(keys)] == keys
        assert set(order.gone) == set(order.keys) - {row.name for row in rows}
        assert {row.name for row in rows} <= set(order.keys)
        assert all(order.row(key).name == key for key in order.keys)
        keys = order.keys
    order.settle(held=False)
    assert order.keys == reference_order(ticks[-1], True, False, False)
    assert not order.gone


def test_a_new_filter_applies_to_held_rows_too() -> None:
    order: Order[Row] = Order(lambda row: row.name)
    order.take([Row("a", 1), Row("b", 3)], None, held=False)
    order.take([Row("b", 3)], None, held=True)
    assert order.keys == ["a", "b"]
    order.keep = is_high
    order.sort()
    order.refilter()
    assert order.keys == ["b"]
