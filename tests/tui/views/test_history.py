"""The history's charts, typesetting, completion and export files."""

import csv
import json
import random
from pathlib import Path

import pytest
from rich.cells import cell_len

from gridctl.control.hosted.caller import Caller
from gridctl.errors import GridctlError, UsageError
from gridctl.history.query import row_file
from gridctl.history.report.document import Document, Section, Table
from gridctl.home import Home
from gridctl.model.display.units import ASSUMED
from gridctl.tui.views.history import chart, export
from gridctl.tui.views.history.questions import total_cost
from gridctl.tui.views.history.result import Result
from gridctl.tui.views.history.sql import completion
from gridctl.tui.views.history.typeset import typeset


def test_bars_fit_and_are_proportional() -> None:
    dice = random.Random(1)
    for _ in range(200):
        values = [dice.choice([None, "nan", 0, dice.uniform(-9, 9), 1e308, 1 << 100]) for _ in range(4)]
        width = dice.randint(20, 120)
        lines = list(chart.bars(["a", "b"], [["節\x1b", value] for value in values], 1, width, ascii=False))
        sizes = [abs(value) if isinstance(value, int | float) else 0 for value in values]
        longest = max(len(line[-1][0]) for line in lines)
        for size, line in zip(sizes, lines, strict=True):
            assert sum(cell_len(text) for text, _ in line) <= width
            assert len(line[-1][0]) == (pytest.approx(size / max(sizes) * longest, abs=1) if size else 0)


def test_a_table_loses_no_text_at_any_width() -> None:
    dice = random.Random(2)
    for _ in range(100):
        count, width = dice.randint(1, 6), dice.randint(10, 150)
        rows = [["".join(dice.choices("節Q \x1b", k=dice.randint(0, 60))) for _ in range(count)]] * 2
        document = Document("", [Section("s", [Table(dice.choice([[], ["h"] * count]), rows)])])
        lines = ["".join(text for text, _ in line) for line in typeset(document, width, ascii=False)]
        assert all(cell_len(line) <= width and line.isprintable() for line in lines)
        assert all(str(lines).count(letter) == str(rows).count(letter) for letter in "節Q")


@pytest.mark.parametrize(
    ("typed", "rest"),
    [("FROM ru", "ns"), ("FROM runs WHERE st", "ate"), ("SEL", "ECT"), ("SELECT run", ""), ("x = 'ru", "")],
)
def test_completion(typed: str, rest: str) -> None:
    assert completion(typed, typed, {"jobs": ["step"], "runs": ["run", "state"]}) == rest


def test_an_unknown_cost_is_not_zero() -> None:
    names = ["gpu_h", "usd", "unmeasured"]
    assert total_cost(Result(names, [[None, None, 1], [0.0, 0.0, 0]])) == "Total: unknown (1 unmeasured)"
    assumed = Result([*names, "note"], [[1.5, 3.75, 0, ASSUMED]])
    assert total_cost(assumed) == "Total: 1.5 GPU-h, 3.75 USD at an assumed $2.50/GPU-h"


def test_csv_has_no_formulas_and_json_is_exact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    dice = random.Random(3)
    rows = [["".join(dice.choices('=+-@ \t\r\n",é', k=4)), -dice.random()] for _ in range(300)]
    for name in ("a.csv", "a.json"):
        assert row_file.write_rows(tmp_path / name, ["=a", "b"], rows) == 300
    assert [[*row.values()] for row in json.loads((tmp_path / "a.json").read_text())] == rows
    read = list(csv.reader((tmp_path / "a.csv").read_text().splitlines()))
    assert not any(text.lstrip().startswith(tuple("=+-@")) for text, _ in read)
    assert [float(number) for _, number in read[1:]] == [number for _, number in rows]
    monkeypatch.setattr(row_file, "CHARS_MAX", 100)
    with pytest.raises(GridctlError, match="ask for less"):
        row_file.write_rows(tmp_path / "a.csv", ["a", "b"], rows)


def test_a_file_that_appears_during_an_export_is_kept(tmp_path: Path) -> None:
    out = export.target(f"{tmp_path}/a.csv", [".csv"])

    def write(_: Caller, part: Path) -> str:
        out.write_text("theirs")
        part.write_text("ours")
        return ""

    with pytest.raises(GridctlError, match="File exists"):
        export.create(out, write, Caller(Home.at(tmp_path)))
    assert [file.read_text() for file in tmp_path.iterdir()] == ["theirs"]
    for name, said in (("a.xls", "must end in"), ("none/a.csv", "no directory")):
        with pytest.raises(UsageError, match=said):
            export.target(f"{tmp_path}/{name}", [".csv"])
