"""The report agrees with its studies, admits its assumptions and opens offline."""

import random
import re
from pathlib import Path

import pytest

from gridctl.errors import UsageError
from gridctl.finops.record import Record
from gridctl.finops.report import REPORT
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.hourly import LOSSES
from gridctl.finops.studies import SPARES, Question
from gridctl.history.report import page
from support.marks import first_in_ci

SCENARIO = Scenario.of(nodes=32, months=2, runs=200)


@pytest.mark.costly
def test_a_report_without_a_fleet(tmp_path: Path) -> None:
    offers = tmp_path / "offers.csv"
    offers.write_text("name,encryption\n<script>x</script>,yes\nInputs,no\n")
    shares: list[float] = []
    report = REPORT.compute(Question(SCENARIO, Record(), {"candidates": str(offers)}, None, shares.append))
    assert shares == sorted(shares)
    assert 0.8 < shares[-1] <= 1
    assert report.spares == SPARES.compute(Question(SCENARIO, Record(), {}))
    listed = {(name.split()[0], str(figure)) for name, figure in report.inputs.items()}
    for part in report.parts:
        assert {(name, str(figure)) for name, figure in getattr(report, part).inputs.items()} <= listed

    html = page.write(REPORT.document(report))
    summary, trust, *_ = html.split("</section>")
    total = report.forecast.answer.usd
    assert f"Hold {report.forecast.answer.spares} spares" in summary
    assert total.text in summary
    assert total.interval in summary
    assert "at an assumed $2.50/GPU-h" in summary
    assert "briefing" not in html
    assert "measured" not in summary
    assert ": 0 measured" in trust
    assert f"--{report.forecast.sensitivity[0].input.replace('_', '-')}" in trust
    assert html.count("<h2>Inputs</h2>") == 2, "one list, and the candidate of that name"
    assert not re.search(r"<script|src=|href=|url\(|\de[+-]\d|\bnan\b", html)


def test_a_period_is_not_ignored_where_there_is_no_record() -> None:
    with pytest.raises(UsageError, match="leave out --no-fleet"):
        REPORT.compute(Question(SCENARIO, Record(), {"since": "7d"}))


@pytest.mark.costly
@pytest.mark.parametrize("seed", first_in_ci(*range(6)))
def test_all_figures_of_a_report_agree(seed: int) -> None:
    rng = random.Random(seed)
    nodes, price, months = rng.randint(1, 300), round(rng.uniform(0.5, 9), 2), rng.randint(1, 3)
    optional = {
        "spares": rng.randint(0, 40),
        "job_nodes": rng.randint(1, nodes),
        "faults_per_1000_node_days": rng.randint(0, 30),
        "repair_h": rng.randint(1, 300),
        "swap_success": rng.choice((0, 0.5, 1)),
        "node_usd": rng.randint(20_000, 500_000),
        "gpus_per_node": rng.choice((1, 4, 8)),
    }
    given = {name: value for name, value in optional.items() if rng.random() < 0.6}
    scenario = Scenario.of(nodes=nodes, usd_per_gpu_h=price, months=months, runs=100, **given)
    report = REPORT.compute(Question(scenario, Record(), {}))
    answer, near = report.forecast.answer, pytest.approx

    assert answer.spares == answer.recommended.value == report.spares.recommended.value
    pools = {pool.spares: pool for pool in answer.pools}
    assert pools[answer.spares].covered == near(report.spares.options["recommended"].covered.value)
    for total_usd in (
        sum(item.value for item in answer.items.values()),
        min(pool.usd for pool in answer.pools),
        pools[answer.spares].usd,
        report.forecast.expected_usd.value,
        report.forecast.repair[0].usd.value,
    ):
        assert total_usd == near(answer.usd.value)
    assert sum(answer.items[item].value for item in LOSSES) == near(answer.lost_gpu_h.value * price)
    assert answer.gpu_h == near(
        (nodes + answer.spares) * given.get("gpus_per_node", 8) * months * 730.5, 1e-3
    )
    lost, goodput = answer.lost_gpu_h, answer.goodput
    for lost_gpu_h, share in (
        (lost.value, goodput.value),
        (lost.high, goodput.low),
        (lost.low, goodput.high),
    ):
        assert share == near(1 - (lost_gpu_h + answer.spare_gpu_h) / answer.gpu_h, abs=1e-6)
    assert report.goodput.goodput.value == near(goodput.value)
    html = page.write(REPORT.document(report))
    assert len(re.findall(r"Hold \d", html)) == 1
