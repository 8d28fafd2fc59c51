"""The FinOps and scorecard views: a study's answer beside its inputs. An edit applies to all of them."""

import os
import shlex
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, cast

import msgspec
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Container
from textual.widget import Widget

from gridctl.control.hosted.caller import Caller
from gridctl.errors import UsageError
from gridctl.finops import studies
from gridctl.finops.figure import Figure, flat_rows
from gridctl.finops.inputs import catalogue
from gridctl.finops.inputs.common import GPUS_PER_NODE
from gridctl.finops.plausible import doubts
from gridctl.finops.prices import read_prices
from gridctl.finops.report import REPORT
from gridctl.finops.scenario import Scenario, parse
from gridctl.finops.scenario_file import read_scenario
from gridctl.finops.studies import Question, Study
from gridctl.history.query.row_file import write_rows
from gridctl.history.report import markdown, page
from gridctl.history.report.document import Document
from gridctl.tui.views.base import View
from gridctl.tui.views.finops.inputs import EXCHANGE_RATE, FILES, InputRow, Inputs, entries
from gridctl.tui.views.history.base import HistoryView
from gridctl.tui.views.history.export import Writer
from gridctl.tui.views.history.lines import TextPane
from gridctl.tui.views.history.typeset import typeset


class StudyView(HistoryView):
    """Shows `study`. On a narrow screen the inputs appear only while they have the focus."""

    DEFAULT_CSS = """
    StudyView Inputs { display: none; height: 10; }
    StudyView.editing Inputs { display: block; }
    StudyView.wide .both { layout: horizontal; }
    StudyView.wide Inputs { display: block; width: 36%; min-width: 60; height: 1fr; }
    StudyView.wide Inputs Static { height: 5; border-top: solid $dim 60%; }
    StudyView .answer { padding-left: 1; }
    """
    BINDINGS: ClassVar[list[BindingType]] = [
        Binding("i,f", "filters", "Edit the inputs", id="finops.inputs"),
        Binding("u", "undo", "Undo all edits", id="finops.undo"),
        Binding("right_curly_bracket", "section(1)", "Next section", id="page.next_section"),
        Binding("left_curly_bracket", "section(-1)", "Previous section", id="page.section_before"),
    ]
    hints = {
        **View.hints,
        "finops.inputs": "inputs",
        "history.export": "export",
        "page.next_section": "section",
        "finops.undo": "undo edits",
        "history.zoom": "zoom",
    }
    tabs = {
        "finops": "Report",
        "goodput": "Goodput",
        "sizing": "Spares",
        "forecast": "Forecast",
        "payback": "Restart",
        "scorecard": "Scorecard",
        "classes": "Nodes",
    }
    suffixes = (".html", ".md", ".csv", ".json")
    study: ClassVar[Study]

    def __init__(self) -> None:
        self.page = TextPane()
        super().__init__(self.page)
        self.inputs = Inputs(self._edit, self._submit)
        self.stops.append(self.inputs.table)
        self.shown: Any = None  #: the study's result
        self._editing = ""
        self._fetched: Fetched = {}

    @property
    def texts(self) -> dict[str, str]:
        """Return what was typed in any of these views, by input or option."""
        return cast("FinopsView", self.console.views[FinopsView.name]).typed

    def body(self) -> ComposeResult:
        yield Container(self.inputs, self.panel, classes="both")

    def cli_command(self) -> str:
        typed = (entry.name for entry in entries(self.study, None, self.texts) if entry.typed)
        words = [word for name in typed for word in (f"--{name.replace('_', '-')}", self.texts[name])]
        return shlex.join(["gridctl", *self.study.command.split(), *words])

    # The answer

    def open(self, about: str) -> None:
        self._fetched = {}
        self.reload()

    def action_run(self) -> None:
        """Read the fleet's record again."""
        self._fetched = {}
        super().action_run()

    def clear(self) -> None:
        self.shown = None
        self.page.say("")

    def reload(self) -> None:
        own = list(entries(self.study, None, self.texts))
        self.inputs.table.show(own)
        texts = {entry.name: entry.value for entry in own if entry.typed}
        self.fetch(self.study.title, partial(_question, texts, self._fetched), self._asked)

    def _asked(self, question: Question) -> None:
        """List the inputs before computing: if the study refuses them, they are what has to be corrected."""

        def work(call: Caller) -> Any:
            call.warnings += warnings
            return self.study.compute(
                question._replace(call=partial(_once, fetched, call), progress=lambda _: call.check())
            )

        warnings, fetched = self.asking.warnings, self._fetched
        self._list(question.scenario)
        self.fetch(self.study.title, work, partial(self._show, question.scenario))

    def _list(self, scenario: Scenario) -> None:
        self.inputs.table.show(list(entries(self.study, scenario, self.texts)))
        self.inputs.explain()

    def _show(self, scenario: Scenario, answer: Any) -> None:
        self.shown = answer
        self._list(scenario.overridden(answer.inputs))
        document = self.study.document(answer)
        self.page.draw(lambda width, _: typeset(document, width, ascii=self.ascii))

    def failed(self, text: str) -> None:
        super().failed(text)
        self.page.say("Each flag is an input here. Tab goes to the inputs, and Enter edits one.")

    def action_section(self, by: int) -> None:
        """Scroll to the next or previous section."""
        tops = [at for at, line in enumerate(self.page.laid_out) if line and line[0][1] == "heading"]
        self.page.slide(next((at for at in tops[::by] if (at - self.page.top) * by > 0), self.page.top))

    def copied(self) -> str:
        return markdown.write(self.study.document(self.shown)) if self.shown else ""

    def exported(self) -> tuple[str, Writer] | None:
        if self.shown is None:
            return None
        write = partial(_write, self.study.document(self.shown), self.shown)
        return self.study.command.replace(" ", "-"), write

    # The inputs

    def enter(self, widget: Widget) -> None:
        self.set_class(widget in (self.inputs.table, self.inputs.field), "editing")
        self.inputs.field.display = widget is self.inputs.field
        self.inputs.explain()
        super().enter(widget)

    def back(self) -> bool:
        if self.screen.focused is self.inputs.table and not self.asking.running:
            self.enter(self.page)
            return True
        return super().back()

    def action_filters(self) -> None:
        """Focus the inputs."""
        self.enter(self.inputs.table)

    def action_undo(self) -> None:
        """Drop everything that was typed."""
        self.texts.clear()
        self.reload()

    def _edit(self, entry: InputRow) -> None:
        if self.app.is_web and entry.name in (*FILES, *studies.NODE_FILES):
            self.inputs.explain("A console in a browser reads no files of its server: use a terminal.")
            return
        self._editing, field = entry.name, self.inputs.field
        self.enter(self.inputs.table)
        field.value = self.texts.get(entry.name, "")
        field.placeholder = f"{entry.name}; empty undoes the edit"
        self.enter(field)

    def _submit(self) -> None:
        name, text = self._editing, self.inputs.field.value.strip()
        try:
            if text and name in catalogue():
                parse(catalogue()[name], text, "")
            elif text and name == EXCHANGE_RATE.name:
                text = str(parse(EXCHANGE_RATE, text, "").value)
        except ValueError as error:
            self.inputs.explain(f"{name}: {error}")
            self.inputs.field.select_all()
            return
        self.texts[name] = os.path.expanduser(text)
        if not text:
            del self.texts[name]
        self.enter(self.inputs.table)
        self.reload()


#: The result and the warnings of each hosted call, so that an edit does not read the history again.
Fetched = dict[str, tuple[Any, list[str]]]


def _once(fetched: Fetched, call: Caller, function: str, /, **arguments: Any) -> Any:
    if (key := repr((function, arguments))) not in fetched:
        fetched[key] = call(function, **arguments), [*call.warnings]
    value, warnings = fetched[key]
    call.warnings[:] = dict.fromkeys(call.warnings + warnings)
    return value


def _question(texts: Mapping[str, str], fetched: Fetched, call: Caller) -> Question:
    record = _once(fetched, call, "finops.record")
    scenario = Scenario(record.figures)
    gpus = {name: text for name, text in texts.items() if name == GPUS_PER_NODE.name}
    if "scenario" in texts:
        scenario = scenario.overridden(read_scenario(Path(texts["scenario"]), scenario.edited(gpus)))
    if "prices" in texts:
        rate = texts.get(EXCHANGE_RATE.name)
        prices = read_prices(Path(texts["prices"]), float(rate) if rate else None, scenario.edited(gpus))
        call.warnings += prices.warnings
        scenario = scenario.overridden(prices.figures)
    elif EXCHANGE_RATE.name in texts:
        raise UsageError("exchange_rate converts a price file: set prices too")
    numbers = {name: text for name, text in texts.items() if name in catalogue()}
    scenario = scenario.edited(numbers)
    call.warnings += [text for _, text in doubts(scenario.figures)]
    return Question(scenario, record, texts)


def _write(document: Document, result: object, _: Caller, out: Path) -> str:
    if out.suffix == ".json":
        out.write_bytes(msgspec.json.format(msgspec.json.encode(result)) + b"\n")
    elif out.suffix == ".csv":
        names = ["figure", *Figure.__struct_fields__]
        write_rows(out, names, ([row[n] for n in names] for row in flat_rows(msgspec.to_builtins(result))))
    else:
        out.write_text((page if out.suffix == ".html" else markdown).write(document), encoding="utf-8")
    return "the answer"


class FinopsView(StudyView):
    """The whole report. It keeps what the views share."""

    name, study = "finops", REPORT

    def __init__(self) -> None:
        super().__init__()
        self.typed: dict[str, str] = {}


class GoodputView(StudyView):
    """Where the GPU-hours went."""

    name, study = "goodput", studies.GOODPUT


class SizingView(StudyView):
    """How many spares to hold."""

    name, study = "sizing", studies.SPARES


class ForecastView(StudyView):
    """The cost of failures by month."""

    name, study = "forecast", studies.FORECAST


class PaybackView(StudyView):
    """Restart against hot-swap."""

    name, study = "payback", studies.RESTART


class ScorecardView(StudyView):
    """The fleet's scorecard."""

    name, study = "scorecard", studies.FLEET


class ClassesView(StudyView):
    """The scorecard of node classes and candidates."""

    name, study = "classes", studies.NODES
