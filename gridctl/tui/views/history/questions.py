"""The saved questions, with their filters, as a table and a chart."""

import shlex
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, ClassVar

from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Horizontal, Vertical

from gridctl.control.hosted.caller import Caller
from gridctl.model.display.units import ASSUMED, AT_ASSUMED
from gridctl.tui.views.history.base import PERIOD
from gridctl.tui.views.history.controls import Picker
from gridctl.tui.views.history.lines import Line, TextPane, paragraph
from gridctl.tui.views.history.result import Result, shown
from gridctl.tui.views.history.rows import RowsView
from gridctl.tui.views.history.task import Task
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

if TYPE_CHECKING:
    from gridctl.control.hosted.queries import Answer
    from gridctl.history.query.ask import Question

#: The questions whose rows add up to a cost. The view opens on the first.
_COSTS = ("incident-cost", "lost-gpu-hours")
#: The cursor rests this long on a question before a process is started for it.
_REST_S = 0.15


class QuestionsView(RowsView):
    """Answers the question under the cursor."""

    name = "history"
    DEFAULT_CSS = """
    QuestionsView .side { width: 24; }
    QuestionsView.wide .side { width: 46; }
    QuestionsView .menu { height: 2fr; max-height: 18; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("E", "edit", "Open the question's SQL in the editor", id="history.edit")
    ]
    hints = {
        **RowsView.hints,
        "history.filters": "filters",
        "history.export": "export",
        "history.panel": "panel",
        "history.zoom": "zoom",
        "history.inspect": "row",
        "history.edit": "SQL",
    }
    options = {**PERIOD, "by": ("", "fleet"), "where": ("", "e.g. rack=r1")}

    def __init__(self) -> None:
        super().__init__()
        column: Column[Question] = Column("name", "question", lambda question: question.name, share=1)
        self.menu = Picker([column], column.value, lambda _: self.enter(self.table))
        self.explanation = TextPane()
        self.costing = Task(self, lambda why: self._show_cost(f"Cost of lost and idle time unknown: {why}"))
        self.tasks.append(self.costing)
        self._given: Mapping[str, str] = {}
        self.stops = [self.menu, *self.stops, self.explanation]
        self._question, self._sql, self._about = _COSTS[0], "", ""

    def body(self) -> ComposeResult:
        yield self.filters
        with Horizontal():
            with Vertical(classes="side aside"):
                yield Panel("Saved", self.menu, classes="menu")
                yield Panel("About", self.explanation)
            yield Vertical(*self.answer_panels())

    def cli_command(self) -> str:
        return shlex.join(["gridctl", "ask", self._question, *self.filters.arguments])

    def file_stem(self) -> str:
        return self._question

    def open(self, about: str) -> None:
        if about not in ("", self._about):
            self._question = about
            self.reload()
        self._about = about
        super().open(about)

    def reload(self) -> None:
        given, name, self._sql = self.filters.apply(), self._question, ""
        self._given = given
        self.costing.cancel()
        if not self.menu.rows:
            self.fetch("Answer", lambda call: call("queries.questions"), self._list)
            return

        def ask(call: Caller) -> "Answer":
            call.cancelled.wait(_REST_S)
            period = (given["since"], given["until"])
            answer: Answer = call(
                "queries.ask", name=name, period=period, where=given["where"], by=given["by"], run=True
            )
            return answer

        if question := self.menu.row(name):
            self.menu.move_to(name)
        self.explanation.draw(lambda width, _: _explained(question, width) if question else ())
        self.fetch(question.title if question else "Answer", ask, self._answered)

    def _list(self, questions: "list[Question]") -> None:
        with self.menu.prevent(Table.Moved):
            self.menu.show(sorted(questions, key=lambda question: question.name not in _COSTS))
        self.reload()

    def on_table_moved(self, moved: Table.Moved) -> None:
        if moved.table is self.menu and self.menu.cursor != self._question:
            self._question, self._about = self.menu.cursor, ""
            self.reload()

    def _answered(self, answer: "Answer") -> None:
        names, rows = answer.rows or ([], [])
        self._sql = answer.sql
        self.show(Result(names, rows, meanings=answer.question.columns))
        if answer.question.name in _COSTS:
            self._show_cost()
            if not self._given["where"]:  # the ledger is the whole fleet's
                self.costing.start(partial(_fleet_cost, self._given), self._show_cost)

    def _show_cost(self, fleet: str = "") -> None:
        warnings = [f"WARNING: {text}" for text in self.asking.warnings]
        below = f"{total_cost(self.result)} in the pauses and stalls below" if self.result.rows else ""
        self.announce(
            "\n".join(filter(None, [*warnings, fleet, below])), "warn" if warnings else "foreground bold"
        )

    def action_edit(self) -> None:
        """Open the SQL of the answer in the editor."""
        if self._sql:
            self.console.go("sql", self._sql)
        else:
            self.console.say("there is no answer yet whose SQL could be edited")


def _fleet_cost(given: Mapping[str, str], call: Caller) -> str:
    from gridctl.finops.goodput import period_cost
    from gridctl.finops.scenario import Scenario

    ledger = call("goodput.ledger", job="", since=given["since"], until=given["until"])
    return "" if ledger.is_empty else period_cost(Scenario(call("finops.record").figures), ledger).summary


def total_cost(result: Result) -> str:
    """Add up one of `_COSTS`, and say what the sum lacks."""
    rows = [dict(zip(result.names, row, strict=True)) for row in result.rows]
    unknown = sum(row["unmeasured"] if "unmeasured" in row else row["events"] - row["known"] for row in rows)
    gpu_h, usd = ([row[name] for row in rows if row[name] is not None] for name in ("gpu_h", "usd"))
    if unknown and not any(gpu_h):
        return f"Total: unknown ({unknown} unmeasured)"
    money = f"{shown('usd', sum(usd))} USD"
    if any(ASSUMED in (row.get("note") or "") for row in rows):
        money += f" {AT_ASSUMED}"
    total = f"{shown('gpu_h', sum(gpu_h))} GPU-h, {money}"
    return f"At least {total} ({unknown} unmeasured)" if unknown else f"Total: {total}"


def _explained(question: "Question", width: int) -> Iterator[Line]:
    yield from paragraph(question.meaning, width)
    for title, text in (("Limitations", question.unknown), ("How it is computed", question.computed)):
        yield from ([], [(title, "heading")])
        yield from paragraph(text, width)
