"""The fleet's record, from journals whose answers are known."""

from pathlib import Path

import pytest

from gridctl.finops.measure import read_record
from support.samples.history_story import HOUR, T0, decision, facts, finding, story, swap, uncordon, written

DAY = 24 * HOUR
RATE = "faults_per_1000_node_days"


def test_a_short_record_is_not_called_a_measurement(tmp_path: Path) -> None:
    figures = read_record(written(tmp_path, story())).figures
    assert (figures[RATE].source, figures[RATE].value) == ("prior", 3.9)
    assert not figures.keys() & {"repair_h", "recovery_s"}


def test_a_long_record(tmp_path: Path) -> None:
    events = [facts(0, f"n{n}", "r", spare=n == 9) for n in range(10)]
    for n in range(5):
        t = (n + 1) * 10 * DAY
        events += [finding(t, f"i{n}", f"n{n}", "rank_died"), decision(t, f"i{n}", f"n{n}")]
        events += [
            *swap(t + 10 * n, f"i{n}", f"n{n}", f"r{n}", "n9", standing=True),
            uncordon(t + DAY, f"n{n}"),
        ]
    history = written(tmp_path, [*events, decision(95 * DAY, "i", "n5"), facts(100 * DAY, "n0", "r")])
    figures = read_record(history).figures
    wanted = {"nodes": 8, "spares": 1, "gpus_per_node": 8, RATE: 6, "repair_h": 48, "recovery_s": 70}
    assert {name: one.value for name, one in figures.items()} == pytest.approx(wanted)
    assert {one.source for one in figures.values()} == {"measured"}
    assert (figures[RATE].low, figures[RATE].high) == pytest.approx((2.613, 11.842), abs=1e-3)  # Poisson, 6

    retired = read_record(history, [f"n{n}" for n in range(10) if n != 5])
    assert all(outage.until_unix_s for outage in retired.outages)
    assert retired.figures[RATE].value == pytest.approx(6 / 0.995)


def test_a_node_that_is_healthy_behind_its_cordon_is_still_out(tmp_path: Path) -> None:
    events = [decision(0, node, node) for node in ("moved", "passing", "released")]
    events += swap(10, "moved", "moved", "r", "spare")
    events += [finding(500, "", node, "healthy", type="verdict") for node in ("moved", "passing", "released")]
    outages = read_record(written(tmp_path, [*events, uncordon(900, "released")])).outages
    assert [one.until_unix_s for one in outages] == [None, T0 + 500, T0 + 900]
