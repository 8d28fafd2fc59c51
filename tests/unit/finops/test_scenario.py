"""Figures, typed values and scenario files."""

import importlib
import pkgutil
import re
from pathlib import Path

import pytest

from gridctl.control.hosted.settings import settings, validate
from gridctl.errors import UsageError
from gridctl.finops import inputs
from gridctl.finops.figure import amount, derived, exact
from gridctl.finops.inputs import Input, catalogue, common
from gridctl.finops.scenario import Scenario
from gridctl.home import Home


def test_no_two_inputs_share_a_name() -> None:
    for module in pkgutil.iter_modules(inputs.__path__):
        for one in vars(importlib.import_module(f"{inputs.__name__}.{module.name}")).values():
            if isinstance(one, Input):
                assert catalogue()[one.name] == one


def test_every_input_has_a_possible_prior_and_refuses_nonsense_by_name() -> None:
    for name, one in catalogue().items():
        if prior := one.default:
            assert one.least <= prior.low <= prior.value <= prior.high <= one.highest, name
        for text in ("nan", "inf", "-1", "1e400", "1e30", "1e-300", "", "x", "1..0", "0...1", "€1"):
            with pytest.raises(UsageError, match=name):
                Scenario().edited({name: text})


@pytest.mark.parametrize(
    ("wanted", "text", "values"),
    [
        (common.NODES, "4,096", (4096, 4096, 4096)),
        (common.USD_PER_GPU_H, "$2..$2.125..$4", (2, 2.125, 4)),
        (common.CARRYING_PER_YEAR, "2,5 %", (0.025, 0.025, 0.025)),
        (common.NODES, "2k", (2000,) * 3),
        (common.NODE_USD, "$200k..$1.2M", (200_000, 700_000, 1_200_000)),
        (common.NODE_USD, "265,000", (265_000,) * 3),
        (common.USD_PER_GPU_H, "$32/node-hour", (4,) * 3),
        (common.BUDGET_USD_PER_MONTH, "$4.8M a year", (400_000,) * 3),
        (common.NODE_KW, "10200 W", (10.2,) * 3),
        (common.CHECKPOINT_TB, "500GB", (0.5,) * 3),
        (common.AMORTISATION_YEARS, "36 months", (3,) * 3),
        (common.REPAIR_H, "1,5 h", (1.5,) * 3),
        (common.REPAIR_H, "90m..1d", (1.5, 12.75, 24)),
    ],
)
def test_typed_values(wanted: Input, text: str, values: tuple[float, ...]) -> None:
    found = Scenario().edited({wanted.name: text})[wanted]
    assert (found.low, found.value, found.high, found.source) == (*values, "configured")


def test_a_range_with_one_unit_is_not_guessed() -> None:
    with pytest.raises(UsageError, match="a unit on each number"):
        Scenario.of(repair_h="2..3d")


def test_what_rests_on_a_prior_is_a_prior() -> None:
    figures = [exact(1, "", "measured"), exact(1, "", "configured"), exact(1, "", "prior")]
    assert [derived(1, 0, 2, "", figures[:n]).source for n in (1, 2, 3)] == [one.source for one in figures]


def test_amounts() -> None:
    assert [amount(usd, "USD") for usd in (1.23456e9, -2.5, -1e-17)] == ["$1,230,000,000", "-$2.50", "$0"]
    assert amount(0.99996, "fraction") == "99.996 %"
    assert str(exact(4096, "nodes", "measured")) == "4,096 nodes"


def test_a_fleets_spares_do_not_carry_over_to_another_size() -> None:
    own = Scenario({"nodes": exact(4, "nodes", "measured"), "spares": exact(1, "nodes", "measured")})
    assert own.edited({"nodes": "4"}).count(common.SPARES) == 1
    assert own.edited({"nodes": "4096"}).get(common.SPARES) is None


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("\nnoeds = 3", "line 2: noeds: no such input; did you mean 'nodes'"),
        ('usd_per_gpu_h = "$20/node-hour"', "set gpus_per_node"),
        ("nodes = true", "write a number"),
        ("nodes = 2.5", "whole number"),
        ("nodes = 2\n[fleet]\nnodes = 3", "line 3: nodes: it is set twice"),
    ],
)
def test_config_validate_names_a_mistake(tmp_path: Path, text: str, cause: str) -> None:
    (tmp_path / "finops.toml").write_text(text)
    (check,) = (one for one in validate(Home.at(tmp_path)) if one.what == "finops")
    assert check.state == "fail"
    assert cause in check.text


def test_config_show_lists_the_manuals_example(tmp_path: Path) -> None:
    manual = (Path(__file__).parents[3] / "docs/operate/costs.md").read_text()
    (tmp_path / "finops.toml").write_text(
        re.findall(r"### Scenario files.*?```toml.*?\n(.*?)```", manual, re.S)[0]
    )
    found = {one.key: one for one in settings(Home.at(tmp_path), "finops")}
    assert (found["repair_h"].value, found["usd_per_gpu_h"].value) == (72, [2, 2.4, 3.5])
    assert found["repair_h"].origin.endswith("line 2")
    assert found["seed"].origin == "default"
