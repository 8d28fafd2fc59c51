"""A filter translated to SQL selects the same rows as the filter itself."""

from collections.abc import Iterator

import duckdb
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridctl.history.query.condition import condition
from gridctl.model.filter.parser import compiled
from gridctl.model.filter.terms import And, Compare, Not, Or, Tree, Value

NOW = 1_700_000_000.0
TYPES = {
    "name": "VARCHAR",
    "n": "BIGINT",
    "step_s": "DOUBLE",
    "ok": "BOOLEAN",
    "at_unix_s": "DOUBLE",
    "nodes": "VARCHAR[]",
    "ranks": "INTEGER[]",
    'a "b"': "VARCHAR",
}
NAMES = st.text(st.sampled_from("abn1'\"-é "), max_size=3)
SOME = {
    "name": NAMES,
    "n": st.integers(-99, 99),
    "step_s": st.one_of(
        st.integers(-8, 8).map(lambda n: n / 4), st.sampled_from([float("nan"), float("inf")])
    ),
    "ok": st.booleans(),
    "at_unix_s": st.sampled_from([0.0, NOW, NOW - 7200, NOW - 7201, NOW + 60]),
    "nodes": st.lists(st.one_of(st.none(), NAMES), max_size=3),
    "ranks": st.lists(st.one_of(st.none(), st.integers(0, 3)), max_size=3),
    'a "b"': NAMES,
}
ROWS = st.fixed_dictionaries({name: st.one_of(st.none(), values) for name, values in SOME.items()})
VALUES = st.one_of(
    st.builds(
        Value,
        st.sampled_from(
            "none yes True no 1 -3 .5 250ms 2h 2k 5% a an ^a 1$ [a1] 2023-11-14 n1 nan inf".split()
        ),
    ),
    st.builds(Value, NAMES, st.just(True)),
)


def means_something(compare: Compare) -> bool:
    try:
        compare.operand()
    except ValueError:
        return False
    return True


TREES: st.SearchStrategy[Tree] = st.recursive(
    st.builds(
        Compare,
        st.sampled_from([*TYPES]),
        st.sampled_from(["=", "!=", ">", ">=", "<", "<=", "~=", "!~"]),
        VALUES,
    ).filter(means_something),
    lambda inner: st.one_of(
        st.builds(Not, inner),
        st.builds(And, st.lists(inner, min_size=2, max_size=3).map(tuple)),
        st.builds(Or, st.lists(inner, min_size=2, max_size=3).map(tuple)),
    ),
    max_leaves=4,
)


@pytest.fixture(scope="module")
def database() -> Iterator[duckdb.DuckDBPyConnection]:
    with duckdb.connect() as made:
        columns = ", ".join('"{}" {}'.format(name.replace('"', '""'), kind) for name, kind in TYPES.items())
        made.execute(f"CREATE TABLE t (place INTEGER, {columns})")
        yield made


@settings(deadline=None)
@given(TREES, st.lists(ROWS, min_size=1, max_size=3))
def test_it_agrees_with_the_filter(
    database: duckdb.DuckDBPyConnection, tree: Tree, rows: list[dict[str, object]]
) -> None:
    database.execute("DELETE FROM t")
    marks = ", ".join("?" * (len(TYPES) + 1))
    database.executemany(
        f"INSERT INTO t VALUES ({marks})", [(n, *(row[name] for name in TYPES)) for n, row in enumerate(rows)]
    )
    test = compiled(tree)
    sql = condition(tree, TYPES, NOW)
    found = database.execute(f"SELECT place, {sql} FROM t ORDER BY place").fetchall()
    assert found == [(n, test(row, "", NOW)) for n, row in enumerate(rows)], sql
