"""The report agrees with its studies, admits its assumptions and opens offline."""

import re
from pathlib import Path

import pytest

from gridctl.errors import UsageError
from gridctl.finops.figure import amount
from gridctl.finops.record import Record
from gridctl.finops.report import REPORT
from gridctl.finops.scenario import Scenario
from gridctl.finops.studies import SPARES, Question
from gridctl.history.report import page

SCENARIO = Scenario.of(nodes=32, months=2, runs=200)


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
    total = report.forecast.total.usd
    assert all(amount(usd, "USD") in summary for usd in (total.p10, total.p50, total.p90))
    assert "measured" not in summary
    assert ": 0 measured" in trust
    assert f"--{report.forecast.sensitivity[0].input.replace('_', '-')}" in trust
    assert html.count("<h2>Inputs</h2>") == 2, "one list, and the candidate of that name"
    assert not re.search(r"<script|src=|href=|url\(|\de[+-]\d|\bnan\b", html)


def test_a_period_is_not_ignored_where_there_is_no_record() -> None:
    with pytest.raises(UsageError, match="leave out --no-fleet"):
        REPORT.compute(Question(SCENARIO, Record(), {"since": "7d"}))
