"""The review, the saved queries and `finops` share one ledger and one price."""

from datetime import UTC, datetime
from pathlib import Path

import pytest

from gridctl.control.hosted import finops, goodput, queries, reports
from gridctl.finops.goodput import compute
from gridctl.finops.price import priced_policy
from gridctl.finops.scenario import Scenario
from gridctl.history.review.document import document
from gridctl.home import Home
from gridctl.model.display.units import ASSUMED
from support.marks import first_in_ci
from support.samples.history_story import HOUR, T0, facts, story, written


def test_a_node_is_held_spare_broken_or_idle(tmp_path: Path) -> None:
    home, about = Home.at(tmp_path), {"node": "n1", "incident": "i1", "kind": "gpu_fell_off_bus"}
    events = [
        facts(0, "n1", "r1", jobs={}, spare=False),
        facts(0, "n2", "r1", jobs={}, spare=True),
        facts(0, "n3", "r1", jobs={"lm": list(range(8))}, spare=False),
        (2 * HOUR, "incident", about | {"state": "open"}),
        (2 * HOUR, "finding", about | {"type": "finding", "severity": "critical"}),
        (2 * HOUR, "decision", about | {"type": "decision", "decision": "swap_now"}),
        facts(3 * HOUR, "n1", "r1", jobs={}, spare=False, gpus=7),
        (5 * HOUR, "audit", {"node": "n1", "what": "uncordon"}),
        facts(10 * HOUR, "n2", "r1", jobs={}, spare=True),
    ]
    written(home.journal, events)
    whole, early = (goodput.between(home, T0, T0 + hours * HOUR) for hours in (10, 4))
    assert (whole.broken_gpu_h, whole.idle_gpu_h, whole.spare_gpu_h) == (24, 56, 80)
    assert (early.broken_gpu_h, early.idle_gpu_h, early.spare_gpu_h) == (16, 16, 32)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("policy", "own", "price"),
    first_in_ci(
        ("price_usd_per_gpu_h = 3", "usd_per_gpu_h = 4", 4), ("price_usd_per_gpu_h = 3", "", 3), ("", "", 2.5)
    ),
)
def test_all_use_one_price_and_say_alike_if_it_is_assumed(
    tmp_path: Path, policy: str, own: str, price: float
) -> None:
    home, period = Home.at(tmp_path), (T0, T0 + 168 * HOUR)
    written(home.journal, story())
    home.policy_file.write_text(policy)
    home.finops_file.write_text(own)
    since, until = (datetime.fromtimestamp(t, UTC).isoformat() for t in period)
    result = compute(Scenario(finops.record(home).figures), goodput.ledger(home, "", since, until))
    review = reports.review(home, "week", *period)
    assert review.cost.usd == result.lost.usd.value == pytest.approx(sum(review.cost.gpu_h.values()) * price)
    assert review.cost.gpu_h["broken_nodes"] > 0
    assert (ASSUMED in str(document(review, None))) == (not policy)

    names, rows = queries.ask(home, "lost-gpu-hours", (since, until), "", "", run=True).rows
    row = dict(zip(names, rows[0], strict=True))
    assert row["usd"] == pytest.approx(row["gpu_h"] * price)
    assert (ASSUMED in (row["note"] or "")) == (not policy)
    assert priced_policy(home).price_usd_per_gpu_h == (price if policy else 0)
    sources = reports.incident_sources(home, ["i1"])
    assert sources[0].usd_per_gpu_h == (price if policy else None)
