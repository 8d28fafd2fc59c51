"""What people type: filters, hostlists and durations."""

from contextlib import suppress

from hypothesis import strategies as st

from gridagent.common import duration
from gridctl.model.cluster import hostlist
from gridctl.model.filter import parser
from support.fuzzing import fuzz, mutations

ROW = {
    "node": "gpu001",
    "nodes": ["n1", "n2"],
    "rack": "r1",
    "risk": 61,
    "state": "ready",
    "job": None,
    "step_s": 0.5,
    "used_pct": float("nan"),
    "opened_unix_s": 1.7e9,
    "frozen": False,
}
FILTERS = (
    "risk>60 & rack~=r1",
    "state=ready | !(frozen=yes)",
    'job~="llm.*" and step_s>=500ms',
    "opened>2h or not opened>=2026-11-30T12:00+01:00",
    "opened<2026-11-30 & step_s<00:30:00",
    "node=gpu[001-004],login1 & nodes!=n1",
    "used_pct>=90% | risk<1.5k | job=none",
    "state!~'it''s (a|b){2,3}'",
    "llm-.*",
    "!~lm7",
)
HOSTLISTS = ("gpu[001-032,040],r[1-2]n[1-4]", "n1 n2, login-1.example.org", "a[8-11]b", "nid[000998-001002]")


@fuzz(mutations(FILTERS))
def test_a_filter_is_refused_or_prints_as_an_equal_one(text):
    parser.complete(text, ROW)
    try:
        where = parser.parse(text, ROW)
    except parser.WhereError:
        return
    if where.tree is not None:
        assert parser.compiled(where.tree)(ROW, "gpu001 ready", 1.8e9) in (True, False)
        if len(str(where)) <= parser.TEXT_MAX:
            assert parser.parse(str(where), ROW).tree == where.tree


@fuzz(mutations(HOSTLISTS))
def test_a_hostlist_is_refused_or_survives_compression(text):
    try:
        size = hostlist.count(text)
    except ValueError:
        return
    names = hostlist.expand(text)
    assert len(names) <= size <= hostlist.NAMES_MAX
    with suppress(hostlist.TooLarge):  # only trailing numbers are folded, so the text may grow
        assert sorted(hostlist.expand(hostlist.compress(names))) == sorted(names)


@fuzz(mutations([*duration.EXAMPLES.split(", "), "1.5 hours", "250µs", "30"]), st.sampled_from(["", "m"]))
def test_a_duration_is_refused_or_a_finite_number(text, bare_unit):
    with suppress(ValueError):
        assert 0 <= float(duration.parse_s(text, bare_unit)) < 1e16
