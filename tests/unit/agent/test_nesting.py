"""The limit on the depth of JSON, against the depth of the parsed value."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.nesting import CONTAINERS_MAX, DEPTH_MAX, shallow

TRICKY = st.text('[]{}"\\a\n', max_size=6)


@given(st.lists(st.tuples(st.booleans(), TRICKY), min_size=DEPTH_MAX - 2, max_size=DEPTH_MAX + 2))
def test_only_brackets_outside_strings_count(levels: list[tuple[bool, str]]) -> None:
    value: Any = "[" * 100
    for is_list, text in levels:
        value = [text, value] if is_list else {text: value}
    encoded = json.dumps(value).encode()
    if len(levels) <= DEPTH_MAX:
        assert shallow(encoded) is encoded
    else:
        with pytest.raises(ValueError, match="nested deeper"):
            shallow(encoded)


def test_width_has_a_limit_of_its_own() -> None:
    assert shallow(b"[" + b"{}," * 1000 + b"0]")
    with pytest.raises(ValueError, match="more arrays and objects"):
        shallow(b"[" + b"{}," * CONTAINERS_MAX + b"0]")
