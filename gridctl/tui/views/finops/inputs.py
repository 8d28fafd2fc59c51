"""The list of a study's inputs, each with its origin, and the field that edits one."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass

from textual.content import Content
from textual.widgets import Static

from gridctl.common.visible import visible
from gridctl.finops.figure import CONFIGURED, MEASURED, PRIOR
from gridctl.finops.inputs import Input
from gridctl.finops.scenario import Scenario
from gridctl.finops.studies import Study
from gridctl.tui.views.history.controls import Field, Picker
from gridctl.tui.widgets.panel import Panel
from gridctl.tui.widgets.table import Column, Table

FILES = {"scenario": "A TOML file of inputs.", "prices": "A price list, as a spreadsheet saves it."}
EXCHANGE_RATE = Input(
    "exchange_rate", "USD", "USD for one of the price list's currency.", least=1e-6, most=1e6, choice=True
)
_TONES = {MEASURED: "good", PRIOR: "warn"}


@dataclass(frozen=True)
class InputRow:
    """One input or option, as it is shown."""

    name: str
    value: str
    source: str
    help: str
    typed: bool


def entries(study: Study, scenario: Scenario | None, texts: Mapping[str, str]) -> Iterator[InputRow]:
    """Yield what can be edited. Without a scenario, only what was typed is known."""

    def as_typed(name: str, text: str) -> InputRow:
        return InputRow(name, texts.get(name, "-"), CONFIGURED if name in texts else "", text, name in texts)

    for one in study.inputs:
        if scenario and (figure := scenario.get(one)):
            text = f"{one.help} Now {figure}: {figure.basis or figure.source}."
            yield InputRow(one.name, figure.text, figure.source, text, one.name in texts)
        else:
            yield as_typed(one.name, one.help)
    yield from (
        as_typed(*option)
        for option in {**study.options, **FILES, EXCHANGE_RATE.name: EXCHANGE_RATE.help}.items()
    )


_COLUMNS: list[Column[InputRow]] = [
    Column(
        "input", "input", lambda entry: entry.name + ("*" if entry.typed else ""), column_width=26, share=1
    ),
    Column("value", "value", lambda entry: entry.value, column_width=16, share=1),
    Column("source", "source", lambda e: e.source, column_width=10, tone=lambda e: _TONES.get(e.source, "")),
]


class Inputs(Panel):
    """The list, the explanation of the input under the cursor, and the field."""

    DEFAULT_CSS = """
    Inputs Picker { height: 1fr; }
    Inputs Static { height: 2; padding: 0 1; }
    Inputs Field { display: none; margin: 0 1; }
    """

    def __init__(self, picked: Callable[[InputRow], None], submitted: Callable[[], None]) -> None:
        self.table = Picker(_COLUMNS, lambda entry: entry.name, picked)
        self.note = Static("", markup=False)
        self.field = Field("", "", submitted)
        super().__init__("", self.table, self.note, self.field, classes="aside")
        self.label("Inputs", "Enter edits; * is edited")

    def explain(self, problem: str = "") -> None:
        """Show a problem, or else what the input under the cursor means."""
        text = problem or (entry.help if (entry := self.table.current) else "")
        self.note.update(Content.styled(visible(text), "$bad" if problem else "$dim"))

    def on_table_moved(self, moved: Table.Moved) -> None:
        moved.stop()
        self.explain()
