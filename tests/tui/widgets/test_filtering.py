"""A filter that caches row text matches the same rows as one that does not."""

from operator import attrgetter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridctl.model.display.live import JobRow, NodeRow, steady
from gridctl.model.filter.parser import parse
from gridctl.tui.views.columns import JOBS, NODES
from gridctl.tui.widgets.filtering import Search

FIGURES = st.lists(st.sampled_from([None, 7, 77]), max_size=2)
ROWS = st.builds(
    NodeRow,
    name=st.sampled_from("ab"),
    why=st.sampled_from(["", "77"]),
    temp_c=FIGURES,
    power_w=FIGURES,
    util_pct=FIGURES,
    step_s=st.sampled_from([0.0, 0.77]),
)


@given(st.lists(st.tuples(ROWS, st.booleans())))
def test_cached_text_matches_formatting_every_row_again(rows: list[tuple[NodeRow, bool]]) -> None:
    search = Search(NODES, attrgetter("name"), steady)
    fits = search.test(parse("77", [column.key for column in NODES]), float)
    for row, ahead in rows:
        if ahead:
            search.read_ahead([row], object())
        assert fits(row) == any("77" in column.text(column.value(row)) for column in NODES)


@pytest.mark.parametrize("word", ["stalled", "standing"])
@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        *(
            (text, "a")
            for text in ("state={}", 'state="{}"', "state~=^{}$", "state={} & ranks>0", "{}", "~{}")
        ),
        *((text, "b") for text in ("state!={}", "state!~{}", "!(state={})", "!{}")),
    ],
)
def test_a_stalled_job_is_found_by_its_former_state_too(word, text, wanted):
    fields = {"world_size": 2, "ranks": 2, "epoch": 0, "step": 1, "nodes": []}
    jobs = [JobRow(name="a", state="stalled", **fields), JobRow(name="b", state="training", **fields)]
    where = parse(text.format(word), [column.key for column in JOBS])
    fits = Search(JOBS, attrgetter("name"), id).test(where, float)
    assert [job.name for job in jobs if fits(job)] == [wanted]
