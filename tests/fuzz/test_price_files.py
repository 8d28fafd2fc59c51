"""Price lists, scenario files and typed quantities."""

import csv
import io
import math
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import strategies as st

from gridagent.common.toml_file import Document, TomlError, convert
from gridctl.errors import ConfigError
from gridctl.finops.inputs import catalogue
from gridctl.finops.plausible import doubts
from gridctl.finops.prices import read_prices
from gridctl.finops.scenario import parse
from gridctl.finops.scenario_file import read_scenario
from gridctl.model.policy import Policy
from support.fuzzing import fuzz, mutations

LISTS = (
    "Offer, per year\nItem;Price;Low;High;Unit\nSpot;$1,75;1,20;2,90;GPU-hour\nNode;$265.000,00;;;\n",
    'Item,Price,UoM,billing period\nEgress,0.09,GB,monthly\nAnnual budget,"$4,800,000",,\nNode,$265k,EA,\n',
    "Description\tPrice ($k)\tGPUs\tNote\nNode (GPU)\t280!\t8\tper 3 years\nReserved\t0.02/node-hr\t4\tUSD\n",
)
TYPED = ("$4.10/hr", "$200k..$1.2M", "265,000!", "9 per 100 GB", "10,2 kW", "2,5 %", "1h30m", "36 months")
SCENARIOS = ('gpus_per_node = 4\n[prices]\nusd_per_gpu_h = ["$8/node-h", "$3/h"]\nnode_usd = "$265k"\n',)
POLICIES = (
    'price_usd_per_gpu_h = "$4/hr"\nshadow_above_bytes = "2 GiB"\n[caps]\nfleet_hour_share = "10%"\n',
)
#: An item -> a usual price in its own unit, and what that is multiplied by in others.
ITEMS = {
    "Spot": (2.4, {"GPU-hour": 1, "hr": 1, "node-hour": 8, "GPU-day": 24, "4 GPU-hours": 4}),
    "Egress": (90, {"TB": 1, "GB": 1e-3, "100 GB": 0.1, "PB": 1e3}),
    "Storage": (24, {"GB-month": 1e-3, "TB/yr": 12}),
    "Budget": (400_000, {"month": 1, "year": 12, "quarter": 3}),
    "Power": (0.12, {"kWh": 1, "MWh": 1e3}),
}


def read(reader, text):
    with tempfile.TemporaryDirectory() as folder:
        (path := Path(folder) / "file").write_bytes(text.encode(errors="replace"))
        return reader(path)


def check(figures):
    for name, one in figures.items():
        assert catalogue()[name].least <= one.low <= one.value <= one.high <= catalogue()[name].highest
        assert math.isfinite(one.value)
    list(doubts(figures))


@fuzz(mutations(LISTS))
def test_a_price_list_is_read_or_refused(text):
    with suppress(ConfigError):
        check(read(read_prices, text).figures)


@fuzz(mutations(SCENARIOS), mutations(POLICIES))
def test_quantities_in_toml_are_read_or_refused(scenario, policy):
    with suppress(ConfigError):
        check(read(read_scenario, scenario))
    with suppress(TomlError):
        convert(Document(Path("policy.toml"), policy), Policy)


@fuzz(mutations(TYPED))
def test_a_typed_value_is_read_or_refused(text):
    for name, wanted in {one.unit: (name, one) for name, one in catalogue().items()}.values():
        with suppress(ValueError):
            check({name: parse(wanted, text, "")})


@fuzz(
    st.sampled_from([(item, unit) for item, (_, units) in ITEMS.items() for unit in units]),
    st.sampled_from(["value", "heading", "Unit", "UoM", "Basis", "billing period", "Note"]),
    st.sampled_from([",.", ".,", " ,", "'."]),
    st.sampled_from(["{}", "${}", "{} USD"]),
    st.sampled_from(",;\t"),
    st.booleans(),
)
def test_a_price_is_right_or_refused_or_warned_of(priced, place, marks, sign, delimiter, quoted):
    (item, unit), (usd, factors) = priced, ITEMS[priced[0]]
    digits = f"{usd * factors[unit]:,.4f}".rstrip("0").rstrip(".").translate(str.maketrans(",.", marks))
    rows = [
        ["Item", "Price" + f" per {unit}" * (place == "heading"), place],
        [
            item,
            sign.format(digits) + f"/{unit}" * (place == "value"),
            unit * (place not in ("value", "heading")),
        ],
    ]
    text = io.StringIO()
    if quoted:
        csv.writer(text, delimiter=delimiter).writerows(rows)
    else:
        text.write("\n".join(map(delimiter.join, rows)))
    with suppress(ConfigError):
        found = read(read_prices, text.getvalue())
        (figure,) = found.figures.values()
        warned = [*doubts(found.figures), *(one for one in found.warnings if "is not taken" in one)]
        assert figure.value == pytest.approx(usd) or warned
