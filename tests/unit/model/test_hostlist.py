"""Hostlists as people type them: expanded, matched, in filters, and beyond their limits."""

import tracemalloc

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.history.query.condition import condition
from gridctl.model.cluster import hostlist, name_patterns
from gridctl.model.filter.parser import WhereError, parse

FULL = f"[1-{hostlist.NAMES_MAX}]"


@pytest.mark.parametrize(
    "text",
    ["gpu-001, gpu-002", " gpu-001 gpu-002\n", "gpu-001 ,gpu-002,", "gpu-[001, 002]", "gpu-[001 - 002]"],
)
def test_separators(text: str) -> None:
    assert hostlist.expand(text) == ["gpu-001", "gpu-002"]


@pytest.mark.parametrize(
    "text",
    [
        "n" + FULL * 300,
        ",".join(f"r{rack}n{FULL}" for rack in range(300)),
        "n[" + ",".join([FULL[1:-1]] * 300) + "]",
        "n" * 1000 + FULL,
        "n" + "[1]" * 300,
        "n" * (hostlist.TEXT_CHARS_MAX + 1),
    ],
    ids=["product", "sum", "ranges", "long names", "many brackets", "long text"],
)
def test_too_much_is_refused_before_anything_is_expanded(text: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(hostlist.TooLarge, match="at most"):
            hostlist.expand(text)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_the_hostlists_of_one_reply_share_their_limits() -> None:
    expand = hostlist.Expander()
    for _ in range(hostlist.MENTIONS_MAX // hostlist.NAMES_MAX):
        assert len(expand(f"n{FULL}")) == hostlist.NAMES_MAX
    with pytest.raises(hostlist.TooLarge, match="together"):
        expand(f"n{FULL}")
    with pytest.raises(hostlist.TooLarge, match="at most 131072 nodes"):
        expand("other")


SPANS = st.builds(lambda a, more, width: f"{a:0{width}}-{a + more}", *map(st.integers, (0, 0, 1), (12, 9, 3)))
BRACKETS = st.lists(SPANS, min_size=1, max_size=2).map(lambda spans: f"[{','.join(spans)}]")
LISTS = st.lists(BRACKETS | st.sampled_from("n1"), min_size=1, max_size=3).map("".join)


@given(LISTS, st.text("n012", max_size=5))
def test_matching_and_counting_agree_with_expanding(text: str, other: str) -> None:
    names = hostlist.expand(text)
    assert hostlist.count(text) >= len(names)
    for name in (*names[::37], other):
        assert name_patterns.matches(text, name) == (name in names)


@pytest.mark.parametrize(
    ("patterns", "matched"),
    [
        ("r1,r2", "r1 r2"),
        ("r1, r2 rb", "r1 r2 rb"),
        ("r[10-12]", "r12"),
        ("r[12]", "r1 r2 r12"),  # to Slurm or to a shell
        ("r[a-c]", "rb"),
        ("r[!1]", "r2 rb"),
        ("r[2-12]*", "r2 r12 r12-ib"),
        ("r?, *-ib", "r1 r2 rb r12-ib"),
        ("r" + FULL * 300, ""),
    ],
    ids=lambda text: text[:20],
)
def test_patterns(patterns: str, matched: str) -> None:
    names = "r1 r2 rb r12 r12-ib".split()
    assert [name for name in names if name_patterns.matches(patterns, name)] == matched.split()


@pytest.mark.parametrize(
    ("text", "matched"),
    [
        ("node=gpu-[001-002]", [1, 2]),
        ("node=gpu-001, gpu-003 & wait_s>0", [1, 3]),
        ('node!="gpu-001, gpu-003"', [2]),
        ("wait_s>=1h30m", [2, 3]),
        ("wait_s=00:45:00", [1]),
        ("wait_s<0-02:00:00", [1, 2]),
    ],
)
def test_filters_take_hostlists_and_durations(text: str, matched: list[int]) -> None:
    types = {"node": "VARCHAR", "wait_s": "BIGINT"}
    where = parse(text, types)
    assert [
        n for n in (1, 2, 3) if where.matches({"node": f"gpu-00{n}", "wait_s": n * 2700}, "", 0)
    ] == matched
    rows = "SELECT n, 'gpu-00' || n AS node, n * 2700 AS wait_s FROM range(1, 4) t(n)"
    with duckdb.connect() as database:
        found = database.sql(f"SELECT n FROM ({rows}) WHERE {condition(where.tree, types, 0)} ORDER BY n")
        assert [n for (n,) in found.fetchall()] == matched


@pytest.mark.parametrize("text", ["node=n[4-1]", f"node=n{FULL}{FULL}", f"node=a{FULL} | node=b[1-2]"])
def test_filters_refuse_bad_hostlists(text: str) -> None:
    with pytest.raises(WhereError, match="hostlist"):
        parse(text, ["node"])
