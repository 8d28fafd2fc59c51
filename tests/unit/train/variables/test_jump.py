"""A function is entered at a line of its own, with given variables."""

import sys

import pytest

from gridagent.train.variables.interpreter import call_from_line


def train(log, first=0):
    log.append("prepared")
    total = scale = 1
    for epoch in range(first, 4):
        total += sum(scale * item for item in [epoch])
        log.append(total)
    return total


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("tracer", [None, lambda *_: None])
def test_what_precedes_the_line_is_left_out_and_a_debuggers_tracer_stays(tracer):
    log, earlier = [], sys.gettrace()
    sys.settrace(tracer)
    try:
        values = {"log": log, "first": 2, "total": 100, "scale": 10}
        assert call_from_line(train, train.__code__.co_firstlineno + 3, values) == 150
        assert sys.gettrace() is tracer
    finally:
        sys.settrace(earlier)
    assert log == [120, 150]
