"""The formatters: what they print reads back as the value, in a form that a person can take in."""

import math
import random
import re

import pytest

from gridctl.model.display import units

SCALES = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12, "ms": 1e-3, "s": 1, "m": 60, "h": 3600}
SCALES |= {"d": 86400, "GPU-s": 1 / 3600, "GPU-min": 1 / 60, "GPU-h": 1, "%": 0.01, "": 1}
ALL = (units.size, units.rate, units.duration, units.elapsed, units.gpu_time, units.money, units.share)


def read(text):
    parts = re.findall(r"([\d,.]+) ?([A-Za-z%-]*)", text)
    return sum(float(number.replace(",", "")) * SCALES[unit] for number, unit in parts)


@pytest.mark.parametrize(
    ("show", "slack"),
    [
        (units.size, 0.5),
        (units.duration, 5e-4),
        (units.gpu_time, 0),
        (units.money, 5e-3),
        (units.share, 5e-4),
    ],
)
def test_a_text_reads_back_as_its_value(show, slack):
    chance = random.Random(1)
    for _ in range(2000):
        value = 10 ** chance.uniform(-9, 11)
        text = show(value)
        assert not re.search(r"\de|0\.00", text.replace("0.00", "", value >= 1)), text
        if text[0] in "<>":
            assert (value < read(text)) == (text[0] == "<")
        else:
            assert math.isclose(read(text), value, rel_tol=0.05, abs_tol=slack), text


@pytest.mark.parametrize("show", ALL)
def test_what_is_not_a_number_is_unknown(show):
    assert {show(value) for value in (None, math.nan, math.inf)} == {"unknown"}


def test_rounding_carries_into_the_next_unit():
    assert [units.size(n) for n in (999, 999_990, 58_720_256)] == ["999 B", "1.0 MB", "58.7 MB"]
    assert [units.duration(s) for s in (-1, 0.9999, 9.99, 119.6)] == ["0 s", "1.0 s", "10 s", "2 m 00 s"]
    assert units.gpu_time(0.0000556) == "0.2 GPU-s"
