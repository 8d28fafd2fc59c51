"""Price lists as spreadsheets save them are read, or refused by cause."""

import csv
import io
import random
import re
from pathlib import Path

import pytest

from gridctl.errors import ConfigError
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
        assert not found.warnings


def test_the_manuals_example(tmp_path: Path) -> None:
    manual = (Path(__file__).parents[3] / "docs/finops.md").read_text()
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
        ("item,price\nnode,$265k", "write all its digits"),
        ("item,price\nspot,nan", "not a finite number"),
        ("item,price\nspot,-1", "from 0 to 10,000"),
        ("item,price\nspot,1\nSpot,2", "already has a price"),
        ("item,price,unit\nspot,16,node-hour", "give the price in USD/GPU-h"),
        ("item,price per month\nspot,900", "give the price in USD/GPU-h"),
        ("item,price ($k)\nnode,280", "give the price in USD/node"),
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
