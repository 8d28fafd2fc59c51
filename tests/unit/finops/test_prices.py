"""Price lists as spreadsheets save them are read, or refused by cause."""

import csv
import io
import random
import re
from pathlib import Path

import pytest

from gridctl.errors import ConfigError
from gridctl.finops.plausible import doubts
from gridctl.finops.prices import Prices, read_prices

SPOT = "spot_usd_per_gpu_h"


def read(folder: Path, content: str | bytes, rate: float | None = None) -> Prices:
    (folder / "prices.csv").write_bytes(content.encode() if isinstance(content, str) else content)
    return read_prices(folder / "prices.csv", rate)


def test_every_dialect_gives_the_same_prices(tmp_path: Path) -> None:
    rng = random.Random(1)
    for _ in range(150):
        spot, node = rng.randrange(1, 999) / 100, rng.randrange(1000, 9_000_000)
        marks = str.maketrans(",.", rng.choice([",.", ".,", " ,", "\xa0,", "'."]))
        sign, order = rng.choice(["{}", "${}", "{} $", "USD {}", "US${}"]), rng.choice([1, -1])
        rows = [
            ["Item", "Price", "Note"],
            ["Spot", sign.format(f"{spot:.2f}".translate(marks)), "a; b, c\nd"],
            ["", "", ""],
            [" NODE ", sign.format(f"{node:,}".translate(marks)), "Zürich"],
        ]
        text = io.StringIO()
        writer = csv.writer(text, delimiter=rng.choice(",;\t"), lineterminator=rng.choice(["\n", "\r\n"]))
        writer.writerows([["Offer; March, 2026"], []] * rng.randrange(2) + [row[::order] for row in rows])
        found = read(tmp_path, text.getvalue().encode(rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])))
        assert {name: one.value for name, one in found.figures.items()} == {SPOT: spot, "node_usd": node}
        assert [text.partition(": ")[2] for text in found.warnings] == ["columns that are not used: 'Note'"]


def test_the_manuals_example(tmp_path: Path) -> None:
    manual = (Path(__file__).parents[3] / "docs/operate/costs.md").read_text()
    figures = read(tmp_path, manual.split("```csv\n")[1].split("```")[0]).figures
    assert [one.value for one in figures.values()] == [4.1, 1.75, 265_000, 50]
    assert (figures[SPOT].low, figures[SPOT].high, figures[SPOT].source) == (1.2, 2.9, "configured")


@pytest.mark.parametrize(
    "text",
    [
        "item;price\nspot;2,00 €",
        "item;price (EUR)\nspot;2",
        "Prices in €\nitem;price\nspot;2",
        "item,price,currency\nspot,2,eur",
    ],
)
def test_euros_are_never_taken_for_dollars(tmp_path: Path, text: str) -> None:
    with pytest.raises(ConfigError, match=r"in EUR.*--exchange-rate"):
        read(tmp_path, text)
    assert read(tmp_path, text, 1.1).figures[SPOT].value == 2.2


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("", "is empty"),
        (b"PK\x03\x04", "workbook"),
        ("a,b\n1,2", "no header row"),
        ("item,price", "no rows"),
        ("item;price\nspot;1,250", "line 2, column 'price': '1,250' can be read in two ways"),
        ("item,price\nspot,1,75", "line 2: more cells"),
        ("item,price,note\nspot,1,75,", "is 1,75 one number?"),
        ("item,price,low,high\nNode,$265,000,", "is $265,000 one number?"),
        ("item,price,unit\nNode,$265,500,", "is $265,500 one number?"),
        ("item,price,note\nspot,$4,10/hr,", "is $4,10/hr one number?"),
        ("item,low,price\nNode,$200,000,", "is $200,000 one number?"),
        ("item,price,note\nspot,2,4/GPU-hour", "is 2,4/GPU-hour one number?"),
        ("item,price\nspot,1.20-2.90", "not one number"),
        ("item,price\nspot,2 per furlong", "not a known unit"),
        ("item,price,unit\negress,$0.09/GB,TB", "two units of bytes"),
        ("item,price (ZAR)\nspot,20", "in ZAR"),
        ("item,price,ccy\nspot,2,EUR", "in EUR"),
        ("item,price\nspot,nan", "not a finite number"),
        ("item,price\nspot,-1", "from 0 to 10,000"),
        ("item,price\nspot,1\nSpot,2", "already has a price"),
        ("item,price,unit\nspot,16,GB", "give the price in USD/GPU-h"),
        ("item,price\nstorage,$23/month", "give the price in USD/TB-month"),
        ("item,price\nnode,$9000/month", "give the price in USD/node"),
        ("item,list price,net price\nspot,2,1", "could both be the price"),
        ("item,price,low\nspot,2,3", "between low and high"),
        ('item,price,note\nspot,2,"a\nnode,9', "never closed"),
        ("item,price\ntea,2", "no row has a price"),
    ],
)
def test_refusals_name_the_cause(tmp_path: Path, content: str | bytes, cause: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(cause)):
        read(tmp_path, content)


def test_no_row_is_dropped_silently(tmp_path: Path) -> None:
    misspelt, blank = read(tmp_path, "item,price\nspot,2\nresreved,3\nnode,n/a").warnings
    assert "did you mean 'reserved'" in misspelt
    assert "line 4" in blank


@pytest.mark.parametrize(
    ("text", "value", "said"),
    [
        ("Item,Price,UoM\nEgress,0.09,GB", 90, ""),
        ("Item,Price,Unit of Measure\nStorage,0.023,GB-Mo", 23, ""),
        ("Item,Price,UoM\nSpot,2,GPU-Stunde", 2, "not taken"),
        ("Item,Price,Basis\nEgress,0.09,per GB", 90, "is taken"),
        ("Item,Price,,Note\nEgress,0.09,GB,", 90, "under column 3"),
        ("Item,Price,Unit,Period\nStorage,0.24,GB,year", 20, "is taken"),
        ("Item,Price,billing period\nBudget,4800000,yearly", 400_000, "is taken"),
        ("Item,Price,billing period\nSpot,1.75,monthly", 1.75, "not taken"),
        ("Item,Price,Period\nBudget,4800000,12 months", 400_000, "is taken"),
        ("Item,Price,Period\nBudget,4800000,jährlich", 4_800_000, "not taken"),
        ("Item,Price per 4 GPU-hours\nSpot,8", 2, ""),
        ("Item,Price,Date\nEgress,90,12/Mar", 90, "not used: 'Date'"),
        ("Item,Price,Term\nReserved,2.10,1 year", 2.1, "not used: 'Term'"),
        ("Item,Price,Note\nBudget,4800000,annual figure from the CFO", 4_800_000, "not taken"),
        ("Annual plan\nItem,Price\nBudget,4800000", 4_800_000, "not taken"),
        ("Item,Price,Config\nSpot,2.5,8 GPUs", 2.5, "not taken"),
        ("Item,Price,Config\nSpot,32,8 GPUs", 4, "is taken"),
        ("Item,Price,Group\nNode,200000,GPU", 200_000, "not taken"),
        ("Item,Price\nNode (8 GPU),200000", 200_000, "not taken"),
        ("Item,Price,Min order\nSpot,2.00,1", 2, "not used: 'Min order'"),
        ("Item,Price\nAnnual budget,$4.8M", 400_000, ""),
        ("Item,Price\nBudget (per year),$4.8 million", 400_000, ""),
        ("Item,Price\nBudget,1.2M p.a.", 100_000, ""),
        ("Item,Price\nOn-demand,$4.10/hr", 4.1, ""),
        ("Item,Price\nOn-demand,4.10 USD per GPU per hour", 4.1, ""),
        ("Item,Price\nOn-demand,$2.125", 2.125, ""),
        ("Item,Price\nNode,$265k", 265_000, ""),
        ('Item,Price\nNode,"$265,000"', 265_000, ""),
        ('Item,Price\nNode,"265,000"', 265_000, ""),
        ("Item;Price\nNode;265.000,- $", 265_000, ""),
        ("Item,Price ($k)\nNode,280", 280_000, ""),
        ("Item,Price,Low\nNode,$1.2M,900000", 1_200_000, ""),
        ("Item,Price,Unit\nSpot,16,node-hour", 2, "taken to have 8 GPUs"),
        ("Item,Price,Unit\nSpot,16,4-GPU node-hour", 4, ""),
        ("Item,Price,GPUs,Unit\nSpot,16,4,instance/hr", 4, ""),
        ("Item,Price\nNode,$32/hr", 4, "USD/GPU-h"),
        ("Item,Price\nNode-hour,32", 4, "USD/GPU-h"),
        ("Item,Price\nPower,12¢/kWh", 0.12, ""),
        ("Item,Price\nPower,$146/kW-month", 0.2, ""),
        ("Item,Price\nEgress,$9 per 100 GB", 90, ""),
        ("Description,Unit price\nSpot,2", 2, ""),
        ("Item,Price\nBudget,5000\nAnnual budget,60000", 5000, "is ignored"),
        (
            "Item,Price\nEgress,0.09",
            0.09,
            "line 2: egress_usd_per_tb is read as 0.09 USD/TB, which is implausible",
        ),
        ("Item,Price,High\nNode,$265,500", 265, "implausible"),
        ("Item,Price\nEgress,0.09!", 0.09, ""),
    ],
)
def test_a_unit_anywhere_is_applied_or_named(tmp_path, text, value, said):
    found = read(tmp_path, text)
    assert [one.value for one in found.figures.values()] == [value]
    warnings = "\n".join([*found.warnings, *(text for _, text in doubts(found.figures))])
    assert said in warnings if said else not warnings


@pytest.mark.parametrize(
    ("row", "name", "value"),
    [
        ("GPU node,300000,", "node_usd", 300_000),
        ("GPU server purchase,300000,", "node_usd", 300_000),
        ("8-GPU node,300000,", "node_usd", 300_000),
        ("4xA100 80GB server,90000,", "node_usd", 90_000),
        ("NVIDIA HGX B200 node,450000,", "node_usd", 450_000),
        ("GPU node,24,hour", "usd_per_gpu_h", 3),
        ("MI300X spot,1.5,GPU-hour", SPOT, 1.5),
        ("8x H200 spot,16,hour", SPOT, 2),
        ("Reserved 3 years,1.9,GPU-hour", "reserved_usd_per_gpu_h", 1.9),
        ("Repair,650,", "repair_usd", 650),
    ],
)
def test_words_that_describe_the_hardware_are_no_unit(tmp_path, row, name, value):
    found = read(tmp_path, f"item,price,unit\n{row}")
    assert {key: one.value for key, one in found.figures.items()} == {name: value}


def test_of_two_models_one_is_taken_and_both_are_named(tmp_path):
    taken, ignored = read(tmp_path, "item,price\nH100 spot,2\nA100 spot,1").warnings
    assert "'H100 spot' is read as 2 " in taken
    assert "'A100 spot' is ignored" in ignored
