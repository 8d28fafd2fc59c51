"""The spare pool's closed forms against scipy, simulations and their own laws."""

import itertools
import json
import random

import msgspec
import numpy as np
import pytest
from scipy import stats

from gridctl.assess.rates import HOURS_PER_YEAR
from gridctl.finops.inputs.spares import CORRELATION, COST_INPUTS, DOWN_FRACTION, OWN_INPUTS
from gridctl.finops.record import NodeRecord, Outage, Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spares.capacity import Costs, Mix
from gridctl.finops.spares.down import Down
from gridctl.finops.spares.fit import fit, fitted
from gridctl.finops.spares.plan import compute
from gridctl.finops.spares.sections import sections, summary

DAY_S = 86400


def costs(**values):
    scenario = Scenario.of(**values)
    return Costs({one: scenario.value(one) for one in COST_INPUTS})


def clustered(days, seed=0):
    """100 nodes with a down fraction of 0.05 and a correlation of 0.04; half of them join late."""
    rng = np.random.default_rng(seed)
    nodes = [NodeRecord(name=str(n), from_unix_s=n % 2 * (days // 2) * DAY_S) for n in range(100)]
    outages = [
        Outage(node=str(n), from_unix_s=day * DAY_S, until_unix_s=(day + 1) * DAY_S)
        for day, n in np.argwhere(rng.random((days, 100)) < rng.beta(1.2, 22.8, (days, 1))).tolist()
    ]
    return Record(until_unix_s=days * DAY_S, nodes=nodes, outages=outages)


def test_the_distribution_is_scipys():
    rng = random.Random(0)
    for _ in range(20):
        nodes, p, rho = rng.randint(1, 900), rng.uniform(0.001, 0.9), 10 ** rng.uniform(-5, -0.1)
        bursts = stats.betabinom(nodes, p * (1 / rho - 1), (1 - p) * (1 / rho - 1))
        for ours, theirs in ((Down(p, rho), bursts), (Down(p), stats.binom(nodes, p))):
            assert np.allclose(ours.pmf(nodes), theirs.pmf(range(nodes + 1)))
            size = ours.quantile(nodes, 0.99)
            assert theirs.cdf(size - 1) < 0.99 <= theirs.cdf(size)
            assert ours.shortfall(nodes)[0] == pytest.approx(nodes * p)


def test_128_nodes_need_12_spares():
    scenario = Scenario.of(nodes=128, down_fraction=0.0231, confidence=0.99, spares=500)
    plan, cheap = compute(scenario, Record()), compute(scenario, Record(), least_cost=True)
    assert json.loads(msgspec.json.encode(plan))["spares"] == 12 > plan.binomial.value
    assert plan.for_confidence.low < 12 < plan.for_confidence.high
    assert plan.for_confidence.source == "prior"  # the correlation is one
    assert cheap.spares == plan.for_least_cost.value < 12
    assert cheap.options == plan.options
    assert "cost least" in summary(cheap)[0]
    assert plan.options["current"].covered.value == 1
    assert plan.options["own + burst"].meets_confidence
    assert not plan.options["spot"].meets_confidence
    for option in plan.options.values():
        assert sum(item.value for item in option.items.values()) == pytest.approx(option.usd_per_year.value)


@pytest.mark.parametrize("idled_nodes", [1, 24, 64])
def test_waiting_agrees_with_sampled_moments(idled_nodes):
    rng = np.random.default_rng(0)
    down = rng.binomial(64, rng.beta(1.2, 22.8, 400_000))
    missing = (down - 3).clip(0) - rng.binomial((down - 3).clip(0, 4), 0.9)
    model = costs(nodes=64, down_fraction=0.05, correlation=0.04, idled_nodes=idled_nodes, rehydration_h=0)
    year = model.year(Mix(own=3, on_demand=4))
    assert year.covered == pytest.approx((missing == 0).mean(), abs=0.003)
    assert year.wait_node_h == pytest.approx(missing.mean() * HOURS_PER_YEAR, rel=0.02)
    idle = (missing * idled_nodes).clip(max=64).mean()
    assert year.usd["waiting"] == pytest.approx(idle * 8 * 2.5 * HOURS_PER_YEAR, rel=0.02)


def test_renting_agrees_with_nodes_that_fail_and_return():
    rng, years = np.random.default_rng(0), 300
    times = rng.exponential(np.tile([950, 50], 3000), (32, 6000)).cumsum(axis=1).ravel()
    order = times.argsort()[: (times < years * HOURS_PER_YEAR).sum()]
    times, down = times[order], np.where(order % 2, -1, 1).cumsum()
    edges = [times[np.diff(down > place, prepend=False)] for place in range(2, 32)]
    stays_h = np.concatenate([np.diff(one)[::2] for one in edges])
    model = costs(nodes=32, down_fraction=0.05, correlation=0, repair_h=50, on_demand_available=1)
    year = model.year(Mix(own=2, on_demand=30))
    assert year.usd["rent"] == pytest.approx(stays_h.sum() / years * 8 * 4, rel=0.04)
    assert year.usd["egress"] == pytest.approx(len(stays_h) / years * 40, rel=0.04)
    assert year.wait_node_h == pytest.approx(stays_h.clip(max=0.5).sum() / years, rel=0.04)


def test_spares_never_raise_the_wait_and_dearer_hours_never_shrink_the_pool():
    rng = random.Random(1)
    for _ in range(40):
        nodes = rng.randint(1, 50)
        values = {
            "nodes": nodes,
            "down_fraction": round(rng.uniform(0, 0.99) ** 3, 6),
            "correlation": round(rng.uniform(0, 0.99) ** 4, 6),
        }
        values["idled_nodes"] = rng.uniform(1, 60)
        model = costs(**values)
        for kind in Mix._fields:
            waits = [model.year(Mix(**{kind: size})).wait_node_h for size in range(nodes + 3)]
            assert all(more <= fewer + 1e-9 for fewer, more in itertools.pairwise(waits))
        totals = [model.year(Mix(own=size)).total_usd for size in range(nodes + 1)]
        assert totals[model.least_cost()] == pytest.approx(min(totals))
        best = [costs(**values, usd_per_gpu_h=usd).least_cost() for usd in (0, 0.1, 1, 2, 5, 50, 10_000)]
        assert best == sorted(best)


@pytest.mark.parametrize("end", ["least", "highest"])
def test_inputs_at_their_limits_give_numbers(end):
    values = {one.name: getattr(one, end) for one in COST_INPUTS} | {"nodes": 3}
    plan = compute(Scenario.of(**values), Record())
    assert plan.spares == (0 if end == "least" else 3)
    assert b"null" not in msgspec.json.encode([plan, sections(plan)])  # how NaN and infinity are written


def test_the_fits_intervals_hold_the_truth():
    fits = [fit(clustered(400, seed)) for seed in range(40)]
    for name, truth in (("down_fraction", 0.05), ("correlation", 0.04)):
        assert np.mean([one[name].value for one in fits]) == pytest.approx(truth, rel=0.06)
        assert sum(one[name].low <= truth <= one[name].high for one in fits) >= 32


def test_an_open_outage_lasts_until_the_end():
    nodes = [NodeRecord(name=str(n), from_unix_s=0) for n in range(100)]
    outages = [Outage(node=str(n), from_unix_s=50 * DAY_S, until_unix_s=None) for n in range(20)]
    found = fit(Record(until_unix_s=100 * DAY_S, nodes=nodes, outages=outages))
    assert found["down_fraction"].value == pytest.approx(0.1)


def test_sources():
    record = clustered(100)
    assert fitted(Scenario(), clustered(30))[DOWN_FRACTION].source == "prior"
    assert fitted(Scenario(), record)[DOWN_FRACTION].source == "measured"
    assert fitted(Scenario.of(down_fraction=0.3), record).value(DOWN_FRACTION) == 0.3
    assert fitted(Scenario.of(repair_h=24), record)[DOWN_FRACTION].source == "prior"
    what_if = fitted(Scenario.of(repair_h=48, faults_per_1000_node_days=5), record)
    assert what_if.value(DOWN_FRACTION) == pytest.approx(0.01)
    assert what_if[CORRELATION].source == "measured"
    plan = compute(Scenario.of(nodes=8, **{one.name: one.default.value for one in OWN_INPUTS[1:]}), record)
    assert [plan.options[name].usd_per_year.source for name in ("own", "spot")] == ["configured", "prior"]


def test_a_calm_record_gets_a_warning():
    bursts = clustered(100)
    steady = [Outage(node=str(n), from_unix_s=n * DAY_S, until_unix_s=(n + 2) * DAY_S) for n in range(100)]
    for record in (bursts, msgspec.structs.replace(bursts, outages=steady)):
        shown = str(sections(compute(Scenario.of(nodes=8), record)))
        assert ("calm record" in shown) == (record is not bursts)


def test_progress_rises_in_small_steps_to_the_end():
    shares = [0.0]
    compute(Scenario.of(nodes=16), Record(), shares.append)
    assert all(0 < step < 0.1 for step in np.diff(shares))
    assert shares[-1] == 1
