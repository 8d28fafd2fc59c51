"""The forecast and restart against hot-swap, checked against formulas, simulations and exhaustive search."""

import json
import random
import re

import msgspec
import numpy as np
import pytest

from gridctl.assess.cadence import Conditions, advise, daly_s
from gridctl.cli.commands.finops import progress
from gridctl.cli.scenario import render
from gridctl.errors import UsageError
from gridctl.finops.figure import MEASURED, exact
from gridctl.finops.inputs import common, spares, spend
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend import forecast, forecast_sections, restart, restart_sections
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.forecast import simulate
from gridctl.finops.spend.hourly import HOURS_PER_MONTH
from gridctl.finops.spend.values import at_scores, completed, drawn
from support.marks import in_rotation

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def figures(**given):
    return completed(Scenario.of(**given), Record(), forecast.INPUTS)


def central(**given):
    return at_scores(figures(**given), {})


def forecast_of(**given):
    return forecast.compute(Scenario.of(**{"nodes": 128, "runs": 400, "months": 2} | given), Record())


def compared(**given):
    return restart.compute(Scenario.of(nodes=128, **given), Record())


@pytest.mark.parametrize(
    "given",
    [
        {"nodes": 8},
        {"nodes": 128, "spares": 3, "deferred_share": 1},
        {"nodes": 128, "correlation": 0, "spares": 0},
        {"nodes": 512, "swap_success": 0, "repair_h": 4},
        {"nodes": 4096, "job_nodes": 256},
        {"nodes": 4096},
    ],
)
def test_the_closed_form_agrees_with_the_simulation(given):
    values = central(**given, months=6)
    months, closed = list(simulate(values)), Expected(values).hour({})
    per_h = {name: np.mean([month[name] for month in months]) / HOURS_PER_MONTH for name in months[0]}
    assert per_h["usd"] == pytest.approx(closed.total_usd, rel=0.02)
    assert per_h["faults"] == pytest.approx(given["nodes"] * 3.9 / 24_000, rel=0.03)
    for item, usd in closed.usd.items():
        assert per_h[item] == pytest.approx(usd, rel=0.05, abs=0.005 * closed.total_usd), item


@pytest.mark.parametrize("mtti_h", [2, 6, 24])
def test_restarts_alone_give_dalys_interval_and_the_loss_of_simulated_crashes(mtti_h):
    free = {"down_fraction": 0, "egress_share": 0, "swap_success": 0}
    model = Expected(
        central(
            nodes=1000, faults_per_1000_node_days=24 / mtti_h, checkpoint_stall_s=300, relaunch_h=0.5, **free
        )
    )
    best = model.best({}, restart.INTERVALS_S)
    assert best[spend.CHECKPOINT_INTERVAL_S] == pytest.approx(daly_s(mtti_h * 3600, 300), abs=160)
    now = advise(
        Conditions(mtti_s=mtti_h * 3600, stall_s=300, restart_s=1800), 3600, random.Random(0).random
    )[-1]
    assert model.hour({}).lost_gpu_h / 8000 == pytest.approx(now.lost_share, rel=0.01)


@pytest.mark.parametrize("seed", range(20))
def test_the_search_finds_the_best_pair_and_the_pool_behaves(seed):
    pick = random.Random(seed)
    nodes = pick.choice([1, 3, 40, 128, 700])
    model = Expected(
        central(
            nodes=nodes,
            repair_h=pick.uniform(1, 900),
            correlation=pick.choice([0, 0.01, 0.1]),
            idled_nodes=pick.choice([1, 8, nodes]),
        )
    )
    every = model.hour(
        {
            common.SPARES: np.arange(nodes + 2)[:, None],
            spend.CHECKPOINT_INTERVAL_S: np.array(restart.INTERVALS_S),
        }
    )
    assert model.hour(model.best({}, restart.INTERVALS_S)).total_usd == pytest.approx(every.total_usd.min())
    assert (np.diff(every.usd["waiting"], axis=0) <= 1e-9).all()
    pools = [
        model.best({common.USD_PER_GPU_H: usd}, restart.INTERVALS_S)[common.SPARES]
        for usd in (0.5, 2, 3, 9, 50)
    ]
    assert pools == sorted(pools)


def test_draws_keep_each_inputs_range():
    known = figures(nodes=8, repair_usd="0..10..50")
    draws = drawn(known, 40_000)
    for one in (common.FAULT_RATE, spares.DOWN_FRACTION, spend.REPAIR_USD, spend.SWAP_SUCCESS):
        ends = (known[one].low, known[one].value, known[one].high)
        assert np.quantile(draws[one], (0.05, 0.5, 0.95)) == pytest.approx(ends, abs=0.03 * ends[2])


def test_a_forecast_is_seeded_and_adds_up():
    result = forecast_of()
    assert result == forecast_of()
    assert result.total != forecast_of(seed=1).total
    assert sum(month.usd.mean for month in result.months) == pytest.approx(result.total.usd.mean)
    assert sum(item.mean for item in result.total.items.values()) == pytest.approx(result.total.usd.mean)
    over = forecast_of(budget_usd_per_month=result.total.usd.p90 / 2).total.over_budget
    assert over.low < over.value == 0.1 < over.high


def test_an_item_has_the_source_of_its_own_inputs():
    total = forecast_of(job_nodes=64, checkpoint_tb=2, checkpoints_kept=3, storage_usd_per_tb_month=10).total
    assert (total.items["storage"].p50, total.items["storage"].source) == (2 * 2 * 3 * 10 * 2, "configured")
    assert total.usd.source == "prior"


def test_the_widest_input_comes_first():
    assert forecast_of(node_usd="0..10000000", spares=12).sensitivity[0].input == "node_usd"


@pytest.mark.parametrize(("call_out_usd", "defer"), [(0, False), (50_000, True)])
def test_terms_of_repair(call_out_usd, defer):
    now, deferred, quarter, half, double = (
        one.usd.value for one in forecast_of(call_out_usd=call_out_usd).repair
    )
    assert (deferred < now) == defer
    assert quarter < half < now < double


@pytest.mark.parametrize("restart_h", [0.2, 2])
def test_a_given_restart_time_is_what_a_fault_costs(restart_h):
    values = central(nodes=10, restart_h=restart_h, swap_success=0, down_fraction=0, checkpoint_stall_s=0)
    assert Expected(values).hour({}).lost_gpu_h == pytest.approx(80 * restart_h * 39 / 24_000, rel=0.01)


def test_a_job_must_fit_the_fleet():
    with pytest.raises(UsageError, match="lower --job-nodes"):
        forecast_of(job_nodes=129)


@pytest.mark.costly
def test_nothing_is_saved_at_the_break_even():
    result = compared()
    assert result.net_saving_usd.value == pytest.approx(
        result.restart.usd.value - result.hot_swap.usd.value - 20_000
    )
    assert compared(job_days=result.break_even_days.value).net_saving_usd.value == pytest.approx(0, abs=1)
    rate = result.break_even_fault_rate.value
    there = compared(faults_per_1000_node_days=rate, down_fraction=0.0231 * rate / 3.9)
    assert there.net_saving_usd.value == pytest.approx(0, abs=500)
    plain, twice, fivefold = (
        one.net_saving_usd.value for one in result.scenarios if one.egress_usd_per_tb == 40
    )
    assert result.net_saving_usd.value == plain < twice < fivefold


def test_hot_swap_never_pays_without_faults():
    result = compared(faults_per_1000_node_days=0)
    assert (result.break_even_days.value, result.pays.value, result.hot_swap.spares) == (None, 0, 0)
    assert "does not pay" in restart_sections.summary(result)[0]


def test_one_job_is_not_charged_for_the_fleets_spares():
    fleet = Scenario({"nodes": exact(4096, "nodes", MEASURED), "spares": exact(300, "nodes", MEASURED)})
    assert restart.compute(fleet.edited({"job_nodes": "128"}), Record()).restart_as_set.spares == 8


@pytest.mark.parametrize("seed", [0, 1, *in_rotation(*range(2, 40))])
def test_extreme_inputs_give_finite_figures(seed):
    pick = random.Random(seed)
    given = {
        one.name: pick.choice(
            [one.least, one.highest, one.least if one.whole or one.choice else f"{one.least}..{one.highest}"]
        )
        for one in (*forecast.INPUTS, spend.JOB_DAYS, spend.ADOPTION_USD)
        if pick.random() < 0.35 and one is not spend.JOB_NODES
    }
    scenario = Scenario.of(**given | {"nodes": pick.choice([1, 2, 300]), "runs": 100, "months": 1})
    for model, layout in ((forecast, forecast_sections), (restart, restart_sections)):
        shares = []
        result = model.compute(scenario, Record(), shares.append)
        json.dumps(msgspec.to_builtins(result), allow_nan=False)
        assert not re.search(r"\b(nan|inf)\b|\de[-+]\d", render(layout.sections(result), 80))
        assert shares == sorted(shares)
        assert shares[-1] == 1


def test_progress_appears_after_two_seconds(capsys):
    now_s = [0.0]
    with progress("simulating", lambda: now_s[0]) as report:
        for now_s[0], share in ((1.9, 0.1), (2.0, 0.4), (2.5, 0.5), (4.0, 0.9)):
            report(share)
    assert capsys.readouterr() == ("", "simulating: 40 %\nsimulating: 90 %\n")


def test_egress_does_not_rule_a_small_fleet_unless_all_traffic_is_billed():
    usual, remote = forecast_of(nodes=4), forecast_of(nodes=4, egress_share=1)
    assert usual.total.items["egress"].p50 < 0.15 * usual.total.usd.p50
    assert remote.total.items["egress"].p50 > 0.5 * remote.total.usd.p50
    assert "4 % of checkpoint traffic" in " ".join(forecast_sections.summary(usual))
