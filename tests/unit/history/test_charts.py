"""Charts keep their proportions and all their text, in every format."""

import math
import random
from xml.etree import ElementTree

import pytest
from rich.cells import cell_len

from gridctl.history.report import chart_html, markdown
from gridctl.history.report.chart_rows import amount, rows
from gridctl.history.report.chart_text import draw
from gridctl.history.report.charts import Band, Bar, Bars, Chart, ChartShare, Point, Stack, Swing, Tornado
from gridctl.history.report.document import Document, Section


def random_charts(dice: random.Random, labels: list[str]) -> list[Chart]:
    def value() -> float:
        return dice.choice([0, dice.uniform(-9, 9), 10 ** dice.uniform(-9, 13)] * 9 + [math.nan, math.inf])

    return [
        Stack("t", "h", [ChartShare(label, abs(value())) for label in labels]),
        Bars(
            "t", "", [Bar(label, dice.choice([None, value()]), value(), value(), "<m>") for label in labels]
        ),
        Band("t", "<u>", [Point(label, value(), value(), value()) for label in labels], value(), "<b>"),
        Tornado("<t>", "", value(), [Swing(label, value(), value()) for label in labels]),
    ]


def test_any_chart_fits_and_its_labels_stay_text() -> None:
    dice = random.Random(1)
    for _ in range(100):
        letters = [*"Q節 \x1b\n&", "<script>", "```"]
        labels = ["".join(dice.choices(letters, k=dice.randint(0, 20))) for _ in range(dice.randint(0, 4))]
        for chart in random_charts(dice, labels):
            width = dice.randint(10, 200)
            text = draw(chart, width).plain
            assert all(cell_len(line) <= width and line.isprintable() for line in text.split("\n"))
            written = markdown.write(Document("d", [Section("s", [chart])]))
            assert text.count("Q") == written.count("Q") == "".join(labels).count("Q")
            assert draw(chart, width, ascii=True).plain.replace("節", "").isascii()
            html = chart_html.figure(chart)
            assert len(ElementTree.fromstring(html).findall(".//tr")) == len(labels)
            assert not any(word in html for word in ("<script", "nan", "inf", "e+"))
            assert all(0 <= span.start <= span.end <= 1 for row in rows(chart) for span in row.spans)


def test_a_stack_fills_its_bar_in_proportion() -> None:
    dice = random.Random(2)
    for _ in range(50):
        values = [dice.random() for _ in range(5)]
        lines = draw(Stack("t", "", [ChartShare("p", value) for value in values]), 200).plain.splitlines()[1:]
        cells = [line.count("█") for line in lines]
        assert sum(cells) == 72
        assert cells == pytest.approx([72 * value / sum(values) for value in values], abs=1)


def test_unknown_little_and_nothing_look_different() -> None:
    bars = Bars("t", "", [Bar("a", None), Bar("b", 0), Bar("c", 1), Bar("d", 1e6)])
    lines = [line.split() for line in draw(bars, 60).plain.splitlines()[1:4]]
    assert lines == [["a", "unknown"], ["b", "0"], ["c", "▏", "1"]]
    assert [row.note for row in rows(Stack("t", "", [ChartShare("a", 1e6), ChartShare("b", 1)]))] == [
        ">99.9 %",
        "<0.1 %",
    ]
    assert [amount(value) for value in (4096, 1234567.8, -1e-12)] == ["4,096", "1,230,000", "0"]


def test_a_tornado_ranks_inputs_and_shows_their_direction() -> None:
    chart = Tornado("t", "", 5, [Swing("small", 4, 6), Swing("large", 9, 1)])
    _, first, second, _ = draw(chart, 60, ascii=True).plain.splitlines()
    assert first.startswith("large")
    assert "#|:" in first
    assert ":|#" in second
