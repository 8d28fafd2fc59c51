"""The filter grammar, against examples, a reference implementation and arbitrary text."""

import contextlib
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.cli.exits import Exit, code_for
from gridctl.model.filter.parser import DEPTH_MAX, TEXT_MAX, Where, WhereError, compiled, complete, parse
from gridctl.model.filter.terms import REGEX_MAX, And, Compare, Fuzzy, Not, Or, Text, Tree, Value
from support.work import lines_run

NOW = 1_700_000_000.0
COLUMNS = (
    "name", "state", "rack", "risk", "gpus", "step_s", "pause_ms", "left_h", "util_pct", "p_24h", "nodes",
    "opened_unix_s", "frozen", "moves the job", "temp_c", "temp_s", "and",
)  # fmt: skip
ROW: dict[str, object] = {
    "name": "n17",
    "state": "ready",
    "rack": "r1",
    "risk": 61,
    "gpus": None,
    "step_s": 0.5,
    "pause_ms": 1500,
    "left_h": 48.0,
    "util_pct": 93,
    "p_24h": 0.07,
    "nodes": ["n1", "n2"],
    "opened_unix_s": NOW - 3 * 3600,
    "frozen": [],
    "moves the job": True,
    "temp_c": [None, 81],
    "and": "",
}
SEEN = "n17  ready  r1  61  llm-pretrain"


def matches(text: str, row: dict[str, object] = ROW) -> bool:
    return parse(text, COLUMNS).matches(row, SEEN, NOW)


@pytest.mark.parametrize(
    "text",
    [
        *("", "  ", "risk>60 & rack~=r1", "risk > 60&rack ~= R1", "state=ready | !(rack=r1)", "risk>=61"),
        *("step_s>=500ms", "step>.4", "step_s=0.50", "step<1m", "pause_ms<2s", "pause>1.4s", "left_h=2d"),
        *("p_24h>5%", "util>90%", "util>=.093k", "risk<1e2", "risk=61", 'risk="61"', "risk~=^6", "risk>-1"),
        *("opened>2h", "opened<1d", "opened_unix_s>=2023-11-14", "opened<2023-11-15T00:00+01:00"),
        *("nodes=n1", "nodes~=2$", "nodes!=n3", "!nodes=n3", "temp_c>80", "temp_c=none"),
        *("gpus=none", "gpus!=8", "gpus !~ 8", "!(gpus>0)", "frozen=none", '"and"=None', "not risk=none"),
        *('"moves the job"=yes', "moves_the_job=true", "moves-the-job!=no", "moves-the-job~=^yes$"),
        *('name="n17"', "name='n17'", 'name!=""', "NAME=n17", 'name~="n(1|2)"', "name~=^n[0-9]+$"),
        *("state=ready and not rack=r2 or risk>1k", "rack=r2 & risk>1 | state=ready", "!!state=ready"),
        *(
            "ready",
            "READY",
            "^n17",
            "llm-.*n$",
            "!faulty",
            "~lmtrain",
            "~rdy N7",
            "!~zz",
            "!~nrllm",
            "!!ready",
            "!!!x",
            r"6.\s+llm",
        ),
        *("(?:n17)", "n17|n18"),
    ],
)
def test_it_matches(text: str) -> None:
    assert matches(text)


@pytest.mark.parametrize(
    "text",
    [
        *("risk>61", "rack=R1", "rack=r", "rack~=^1", "risk=60 | rack=r2", "gpus>0", "gpus<=0", "gpus=0"),
        *("gpus~=.", 'gpus="none"', "risk=none", "name=none", "state>5", "moves-the-job=1", "nodes!=n1"),
        *("opened>4h", "opened<2023-11-14T19:00", "opened=none", "frozen=x", "step_s<100ms", "temp_c>90"),
        *("rack=r2 & (risk>1 | state=ready)", "!(state=ready)", "unready", "!ready", "~zz", r"risk\>60"),
    ],
)
def test_it_does_not_match(text: str) -> None:
    assert not matches(text)


@pytest.mark.parametrize(
    ("text", "at", "said"),
    [
        ("rsk>60", 0, "unknown column 'rsk'; columns: name, state, rack"),
        ("risk>60 & rsk=3", 10, "unknown column 'rsk'"),
        ("temp>3", 0, "is ambiguous: use temp_c or temp_s"),
        ("risk>high", 5, "compare text with ="),
        ('risk>"60"', 5, "compare text with ="),
        ("risk>2h", 5, "no time unit"),
        ("opened=2h", 7, "is a timestamp"),
        ("opened>2023-99-99", 7, "for timestamps, dates"),
        ("risk>", 5, "expected a value"),
        ("risk==60", 5, "expected a value"),
        ("risk=60 &", 9, "expected a comparison"),
        ("(risk=60", 8, "not closed"),
        ("risk=60)", 7, "join comparisons with"),
        ("risk=60 ready", 8, "join comparisons with"),
        ("ready | risk=60", 0, "is not a comparison"),
        ("rack~=r1|r2", 9, "quote a value"),
        ("rack~=r(1)", 7, "join comparisons with"),
        ("risk>60 | rack", 14, "expected an operator after rack"),
        ("name='n1", 5, "quote ' is not closed"),
        ("name=a~b", 6, "put text that contains it in quotes"),
        ("name~=[a", 6, "invalid regex at its character 1"),
        ("!  [a", 3, "invalid regex at its character 1"),
        ("a{99999999999999999999}", 0, "invalid regex"),
        ("name~=" + "a" * (REGEX_MAX + 1), 6, "longer than"),
        ("x" * (TEXT_MAX + 1), TEXT_MAX, "longer than"),
        ("!" * (DEPTH_MAX + 1) + "risk=1", DEPTH_MAX + 1, "nested"),
        ("(" * 500 + "risk=1", DEPTH_MAX + 1, "nested"),
        ("!", 1, "expected text to search for"),
        ("~ ", 0, "expected text to search for"),
    ],
)
def test_errors_are_reported_with_their_position(text: str, at: int, said: str) -> None:
    with pytest.raises(WhereError, match=re.escape(said)) as caught:
        parse(text, COLUMNS)
    assert caught.value.at == at
    assert str(caught.value).startswith(f"filter, character {at + 1}: ")
    assert code_for(caught.value) is Exit.USAGE


def test_completion() -> None:
    names = complete("", COLUMNS)
    assert ("name" in names, '"moves the job"' in names, '"and"' in names) == (True, True, True)
    assert complete("risk>60 & ra", COLUMNS) == ["risk>60 & rack"]
    assert complete("!(ST", COLUMNS) == ["!(state", "!(step_s"]
    assert complete("risk", ["risk", "risk_s"])[:2] == ["risk=", "risk!="]
    assert complete("risk", ["risk", "risk_s"])[-1] == "risk_s"
    assert complete("risk>60 ", COLUMNS) == ["risk>60 & ", "risk>60 | "]
    for nothing in ("zz", "risk>6", "ready ", "risk> "):
        assert complete(nothing, COLUMNS) == []


WORDS = st.text(st.sampled_from("abn1.-_:/*[]\\^$"), min_size=1, max_size=4)
NUMBERS = st.builds(
    lambda number, unit: f"{number}{unit}",
    st.one_of(st.integers(-99, 99).map(str), st.sampled_from(["0.5", "1.50", "2e1", ".25", "+3"])),
    st.sampled_from(["", "k", "M", "%", "ms", "s", "m", "h", "d", "w"]),
)
VALUES = st.one_of(
    st.builds(Value, st.one_of(WORDS, NUMBERS, st.sampled_from(["none", "yes", "true", "2023-11-14"]))),
    st.builds(Value, st.text(max_size=4), st.just(True)),
)
ANY_COLUMN = st.sampled_from(COLUMNS)


def means_something(compare: Compare) -> bool:
    try:
        compare.operand()
    except ValueError:
        return False
    return True


COMPARISONS = st.builds(
    Compare, ANY_COLUMN, st.sampled_from(["=", "!=", ">", ">=", "<", "<=", "~=", "!~"]), VALUES
).filter(means_something)
TREES: st.SearchStrategy[Tree] = st.recursive(
    COMPARISONS,
    lambda inner: st.one_of(
        st.builds(Not, inner),
        st.builds(And, st.lists(inner, min_size=2, max_size=3).map(tuple)),
        st.builds(Or, st.lists(inner, min_size=2, max_size=3).map(tuple)),
    ),
    max_leaves=6,
)
PLAIN = st.one_of(
    st.none(), st.booleans(), st.integers(-99, 99), st.floats(), st.text(st.sampled_from("abn1-"), max_size=3)
)
ROWS = st.dictionaries(
    ANY_COLUMN, st.one_of(PLAIN, st.lists(PLAIN, max_size=3), st.sampled_from([NOW - 60.0, NOW + 60.0, 0]))
)


@given(TREES)
def test_formatting_and_parsing_round_trip(tree: Tree) -> None:
    found = parse(str(tree), COLUMNS)
    assert found.tree == tree
    assert str(found) == str(tree)


SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400, "w": 604800}


def reference_match(tree: Tree, row: dict[str, object]) -> bool:
    """Evaluate the tree naively, as a reference implementation."""
    match tree:
        case Not(part):
            return not reference_match(part, row)
        case And(parts):
            return [reference_match(part, row) for part in parts].count(False) == 0
        case Or(parts):
            return [reference_match(part, row) for part in parts].count(True) > 0
        case Compare(column, "!=", value):
            return not reference_match(Compare(column, "=", value), row)
        case Compare(column, "!~", value):
            return not reference_match(Compare(column, "~=", value), row)
    assert isinstance(tree, Compare)
    held = row.get(tree.column)
    if held == []:
        held = None
    return any(reference_compare(tree, each) for each in (held if isinstance(held, list) else [held]))


def reference_compare(compare: Compare, held: Any) -> bool:
    said, column = compare.value.text, compare.column
    moment = column == "opened_unix_s"
    empty = held in (None, "") or (moment and held == 0)
    if compare.operator == "=" and said.lower() == "none" and not compare.value.quoted:
        return empty
    if empty and not (moment and held is False and compare.operator == "="):
        return False
    shown = {True: "yes", False: "no"}[held] if isinstance(held, bool) else str(held)
    if compare.operator == "~=":
        return bool(re.search(said, shown, re.IGNORECASE))
    if isinstance(held, bool):
        bare = {"true": "yes", "false": "no"}.get(said.lower(), said) if not compare.value.quoted else said
        return compare.operator == "=" and shown == bare
    wanted = None if compare.value.quoted else reference_number(column, said)
    if compare.operator == "=":
        return shown == said or (wanted is not None and not isinstance(held, str) and held == wanted)
    if isinstance(held, str):
        return False
    if moment and said[-1] in "smhdw":
        held = NOW - held
    assert wanted is not None
    above, same = held > wanted, held == wanted
    return {">": above, ">=": above or same, "<": held < wanted, "<=": held < wanted or same}[
        compare.operator
    ]


def reference_number(column: str, said: str) -> float | None:
    if said == "2023-11-14":
        return 1699920000.0 if column == "opened_unix_s" else None
    match = re.fullmatch(r"([+-]?[0-9.]+(?:e[0-9]+)?)([a-zA-Z%]*)", said)
    try:
        figure = float(match[1]) if match else None
    except ValueError:
        return None
    if match is None or figure is None or match[1].endswith(".") or match[1].count(".") > 1:
        return None
    unit = match[2]
    if unit in ("", "k", "M"):
        return figure * {"": 1, "k": 1000, "M": 1_000_000}[unit]
    if unit == "%":
        return figure if column == "util_pct" else figure / 100
    if unit not in SECONDS:
        return None
    own = {"step_s": 1, "temp_s": 1, "pause_ms": 0.001, "left_h": 3600, "opened_unix_s": 1}.get(column)
    return None if own is None else figure * SECONDS[unit] / own


@given(TREES, ROWS)
def test_it_matches_the_reference_implementation(tree: Tree, row: dict[str, object]) -> None:
    assert compiled(tree)(row, "", NOW) is reference_match(tree, row)


@given(TREES, ROWS)
def test_negation_is_an_involution_and_a_complement(tree: Tree, row: dict[str, object]) -> None:
    plain = compiled(tree)(row, "", NOW)
    assert parse(f"!({tree})", COLUMNS).matches(row, "", NOW) is not plain
    assert parse(f"!(!({tree}))", COLUMNS).matches(row, "", NOW) is plain


SIGNS = st.text(st.sampled_from("ab !&|()~=<>\"'%.[]\\*?{}0-9^$riskname"), max_size=30)


@given(st.one_of(st.text(max_size=30), SIGNS, st.builds("{}{}{}".format, SIGNS, TREES, SIGNS)), ROWS, SIGNS)
def test_any_text_parses_or_raises_a_where_error(text: str, row: dict[str, object], seen: str) -> None:
    complete(text, COLUMNS)
    try:
        found = parse(text, COLUMNS)
    except WhereError as error:
        place = error.at
    else:
        place = 0
        judged(found, row, seen)
    assert 0 <= place <= len(text)


def judged(found: Where, row: dict[str, object], seen: str) -> None:
    """Check the invariants of a parsed filter."""
    found.matches(row, seen, NOW)
    assert parse(str(found), COLUMNS) == found
    if not isinstance(found.tree, Text | Fuzzy | None):
        return
    inverse = parse(f"!{found}", COLUMNS) if found.tree else found
    assert found.tree is None or inverse.matches(row, seen, NOW) is not found.matches(row, seen, NOW)


@given(st.text(max_size=8), st.text(max_size=20))
def test_fuzzy_is_a_subsequence_of_a_word(letters: str, seen: str) -> None:
    wanted = "".join(letters.split()) or "x"
    by_regex = re.compile(".*".join(map(re.escape, wanted.casefold())))
    assert parse(f"~{wanted}", ()).matches({}, seen, NOW) is any(
        map(by_regex.search, seen.casefold().split())
    )


@pytest.mark.parametrize("piece", [" ", "(", "!", '"', "'\"", "not ", "( ", "risk=1 & ", "risk ", "a&"])
def test_parse_work_is_linear_in_the_length(piece: str) -> None:
    def attempt(length: int) -> None:
        with contextlib.suppress(WhereError):
            parse((piece * length)[:length] + "=", COLUMNS)

    attempt(200)
    assert lines_run(lambda: attempt(TEXT_MAX - 1)) < 20 * lines_run(lambda: attempt(200))


def test_a_filter_declares_the_columns_it_reads() -> None:
    def inputs_of(text: str) -> tuple[set[str], bool]:
        where = parse(text, ["risk", "rack"])
        return set(where.columns), where.reads_text

    assert inputs_of("risk>1 & !(rack=r1 | risk=none)") == ({"risk", "rack"}, False)
    assert inputs_of("llm") == inputs_of("!llm") == inputs_of("~llm") == (set(), True)
    assert inputs_of("") == (set(), False)
