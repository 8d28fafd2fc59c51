"""What the `finops` and `scorecard` commands share: a flag for each input, and how a result is printed."""

import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import Annotated, Any

import typer

from gridctl.cli import pager
from gridctl.cli.confirm import prompt_line
from gridctl.cli.context import Console
from gridctl.cli.output import (
    GAP,
    Column,
    Format,
    display_width,
    escape,
    fit,
    key_columns,
    print_notice,
    terminal_width,
    wrap,
)
from gridctl.cli.page import Page, present, to_full_builtins
from gridctl.errors import UsageError
from gridctl.finops.figure import Figure, flat_rows
from gridctl.finops.inputs import Input
from gridctl.finops.inputs.common import GPUS_PER_NODE
from gridctl.finops.plausible import doubts
from gridctl.finops.prices import read_prices
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario, parse
from gridctl.finops.scenario_file import read_scenario
from gridctl.history.report.charts import Chart
from gridctl.history.report.document import Block, Items, Raw, Section, Table, Text

Command = Callable[..., None]

_SHARED = {
    "scenario_file": (
        Path | None,
        None,
        typer.Option("--scenario", metavar="FILE", help="Read inputs from a TOML file."),
    ),
    "prices": (
        Path | None,
        None,
        typer.Option("--prices", metavar="FILE", help="Read prices from a CSV file."),
    ),
    "exchange_rate": (
        float | None,
        None,
        typer.Option(
            min=1e-6, max=1e6, metavar="USD", help="Convert the price file's currency at this rate."
        ),
    ),
    "no_fleet": (bool, False, typer.Option("--no-fleet", help="Ignore the fleet's record and settings.")),
}
_FIGURE_COLUMNS = key_columns("figure", *Figure.__struct_fields__)


def with_scenario(inputs: Iterable[Input]) -> Callable[[Command], Command]:
    """Give a command a flag for each input. It takes `context`, `scenario`, and `record` if it wants it."""
    by_name = {one.name: one for one in inputs}

    def decorate(function: Command) -> Command:
        own = inspect.signature(function).parameters

        def command(**given: Any) -> None:
            flags = {one: given.pop(name) for name, one in by_name.items()}
            scenario, record = _load(given["context"], flags, **{name: given.pop(name) for name in _SHARED})
            function(**given, scenario=scenario, **({"record": record} if "record" in own else {}))

        options = {name: (str | None, None, _option(one)) for name, one in by_name.items()} | _SHARED
        parameters = [one for name, one in own.items() if name not in ("scenario", "record")] + [
            inspect.Parameter(
                name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=Annotated[kind, option]
            )
            for name, (kind, default, option) in options.items()
        ]
        command.__name__, command.__doc__ = function.__name__, function.__doc__
        command.__annotations__ = {one.name: one.annotation for one in parameters}
        vars(command)["__signature__"] = inspect.Signature(parameters)
        return command

    return decorate


def _option(one: Input) -> Any:
    default = f" Default: {one.default.text}." if one.default else ""
    return typer.Option(one.flag, metavar="N", help=one.help + default)


def _flags(texts: Iterable[tuple[Input, str | None]], known: Scenario) -> Iterator[tuple[str, Figure]]:
    for one, text in texts:
        try:
            if text is not None:
                yield one.name, parse(one, text, "flag", known)
        except ValueError as error:
            raise UsageError(f"{one.flag}: {error}") from None


def _load(
    context: typer.Context,
    flags: dict[Input, str | None],
    scenario_file: Path | None,
    prices: Path | None,
    exchange_rate: float | None,
    no_fleet: bool,
) -> tuple[Scenario, Record]:
    from gridctl.control.hosted import finops

    record = Record() if no_fleet else finops.record(Console.of(context).home)
    known = Scenario(record.figures)
    gpus = dict(_flags([(GPUS_PER_NODE, flags.get(GPUS_PER_NODE))], known))  # a node's price needs them first
    filed = read_scenario(scenario_file, known.overridden(gpus)) if scenario_file else {}
    if prices:
        listed = read_prices(prices, exchange_rate, known.overridden(filed | gpus))
        filed |= listed.figures
        for warning in listed.warnings:
            print_notice(f"warning: {warning}")
    elif exchange_rate is not None:
        raise UsageError("--exchange-rate converts a price file: give --prices too")
    filed |= _flags(flags.items(), known.overridden(filed | gpus))
    scenario = known.overridden(filed)
    for name, doubt in doubts(scenario.figures):
        print_notice(f"warning: {doubt}")
        asks = name in filed and sys.stdin.isatty() and sys.stderr.isatty()
        if asks and prompt_line("Use this price? [y/N] ").lower() not in ("y", "yes"):
            raise UsageError(f"{name} was not confirmed; correct it ({filed[name].basis})")
    return scenario, record


def show(
    result: Any,
    sections: Sequence[Section],
    form: Format,
    columns: Sequence[Column] = (),
    items: Sequence[Any] = (),
) -> None:
    """Print a result. CSV has `columns` of `items`, or else a row for each of the result's values."""
    if form.is_table:
        pager.show(render(sections, None if form is Format.wide else terminal_width()))
        return
    data = to_full_builtins(result)
    present(Page(data, columns or _FIGURE_COLUMNS, items if columns else list(flat_rows(data))), form)


_PROSE_WIDTH = 100


def render(sections: Sequence[Section], width: int | None) -> str:
    """Return the sections for a terminal of this width; None is no limit.

    Cells wrap, because a cut number is a wrong number.
    """
    texts = []
    for section in sections:
        blocks = ["\n".join(_lines(block, width)) for block in section.blocks]
        title = escape(section.title)
        rule = "-" * min(display_width(title), width or _PROSE_WIDTH)
        texts.append(f"{title}\n{rule}\n" + "\n\n".join(filter(None, blocks)) + "\n")
    return "\n".join(texts)


def _lines(block: Block, width: int | None) -> Iterator[str]:
    prose = min(width or _PROSE_WIDTH, _PROSE_WIDTH)
    if isinstance(block, Text):
        yield from wrap(escape(block.text), prose) if width else [escape(block.text)]
    elif isinstance(block, Items):
        for item in block.items:
            yield "- " + "\n  ".join(wrap(escape(" ".join(item).strip()), max(1, prose - 2)))
    elif isinstance(block, Raw):
        yield from map(escape, block.lines)
    elif isinstance(block, Table):
        yield from _table(block, width)
    elif isinstance(block, Chart):
        from gridctl.history.report.chart_text import draw

        yield from (line.rstrip() for line in draw(block, prose).plain.splitlines())


def _table(table: Table, width: int | None) -> Iterator[str]:
    heads = [[head.upper() for head in table.heads]] if table.heads else []
    rows = [[escape(cell) or "-" for cell in row] for row in (*heads, *table.rows)]
    columns = list(zip(*rows, strict=True))
    widths = [max(map(display_width, column)) for column in columns]
    if width:
        words = [
            max(display_width(word) for cell in column for word in cell.split(" ")) for column in columns
        ]
        while sum(widths) + len(GAP) * (len(widths) - 1) > width and widths != words:
            widths[max(range(len(widths)), key=lambda at: (widths[at] > words[at], widths[at]))] -= 1
        widths = fit(widths, width)
    for row in rows:
        for line in zip_longest(*map(wrap, row, widths), fillvalue=""):
            padded = (
                text + " " * (room - display_width(text)) for text, room in zip(line, widths, strict=True)
            )
            yield GAP.join(padded).rstrip()
