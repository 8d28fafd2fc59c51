"""A filter that caches row text matches the same rows as one that does not."""

from operator import attrgetter

from hypothesis import given
from hypothesis import strategies as st

from gridctl.model.display.live import NodeRow, steady
from gridctl.model.filter.parser import parse
from gridctl.tui.views.columns import NODES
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
