"""The output of read-only commands: the full value, and flat rows for the table and CSV."""

import shutil
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Annotated, Any, TypeVar

import msgspec
import typer

from gridagent.common.plural import plural
from gridctl.cli import pager
from gridctl.cli.output import (
    GAP,
    STALLED,
    STATE,
    Column,
    Format,
    as_csv,
    as_json,
    as_yaml,
    colour_state,
    emit,
    escape,
    print_notice,
    table,
    terminal_width,
    use_colour,
    wrap,
)
from gridctl.model.display import units

T = TypeVar("T")

WATCH_S = 1.0
_WRAP_MIN = 20
_FORMATS = (*map(str, Format), "jsonpath=")


def _parse_format(value: str) -> Format:
    try:
        form = Format(value)
    except ValueError:
        raise typer.BadParameter(f"{value!r} is not one of {', '.join(map(repr, _FORMATS))}.") from None
    if form.template is not None:
        from gridctl.cli.jsonpath import Template

        Template(form.template)  # a mistake must stop the command before it acts
    return form


#: A `Format`. Typer would drop the template of `jsonpath=` if it knew that.
Output = Annotated[
    Any,
    typer.Option(
        "-o",
        "--output",
        parser=_parse_format,
        autocompletion=lambda: _FORMATS,
        metavar="FORMAT",
        help="Print as table, wide, json, yaml, csv or jsonpath=TEMPLATE.",
        show_default=True,
    ),
]
Watch = Annotated[bool, typer.Option("--watch", "-w", help="Print again on every change, until Ctrl-C.")]


def where_option(columns: Sequence[Column]) -> Any:
    """Return the --where option for a list with these columns; pass its value to `listing`."""

    def names(incomplete: str) -> list[str]:
        from gridctl.model.filter.parser import complete

        return complete(incomplete, [column.title for column in columns])

    return typer.Option(
        metavar="EXPR",
        help="Show only matching rows. EXPR is COLUMN=VALUE, joined by & and |, or a regex.",
        autocompletion=names,
    )


@dataclass(frozen=True)
class Page:
    """Command output: `data` for JSON and YAML; `columns` and `items` for table and CSV; `facts` on top."""

    data: Any
    columns: Sequence[Column]
    items: Sequence[Any]
    facts: Sequence[tuple[str, object]] = ()
    below: Sequence["Page"] = field(default=())  #: further tables, not part of CSV
    title: str = ""  #: printed above the table
    vertical: bool = False  #: a single item, printed as one line per column
    shown: Sequence[Column] = ()  #: the table's columns, if they differ from the CSV's
    extra: Sequence[Column] = ()  #: further columns of `-o wide`
    empty: str = ""  #: printed to stderr if the table has no rows
    verdict: Sequence[tuple[str, object]] = ()  #: printed first; with it, all facts are wrapped

    def widened(self) -> "Page":
        """Return the page with all its columns. The last one, usually a long text, stays last."""
        shown = list(self.shown or self.columns)
        titles = {column.title for column in shown}
        shown[-1:-1] = [column for column in (*self.columns, *self.extra) if column.title not in titles]
        return replace(self, shown=shown, below=[page.widened() for page in self.below])

    def text(self, width: int | None, colour: bool) -> str:
        """Render the page as text."""
        if self.vertical:
            columns = self.shown or self.columns
            return _facts([*self.facts, *((c.heading, c.text(self.items[0])) for c in columns)], colour)
        rows = table(self.shown or self.columns, self.items, width=width, colour=colour)
        if rows and self.title:
            rows = f"{escape(self.title)}\n{rows}"
        room = width if self.verdict else None
        texts = [
            _facts(self.verdict, colour, room),
            _facts(self.facts, colour, room),
            rows,
            *(page.text(width, colour) for page in self.below),
        ]
        return "\n".join(text for text in texts if text)


def _facts(facts: Sequence[tuple[str, object]], colour: bool, width: int | None = None) -> str:
    label_width = max((len(name) for name, _ in facts), default=0) + 2
    shown = [(name, escape(value)) for name, value in facts if value not in ("", None)]
    if width is not None:
        room = max(width - label_width, _WRAP_MIN)
        shown = [
            (name if not at else "", line) for name, text in shown for at, line in enumerate(wrap(text, room))
        ]
    if colour:
        shown = [(name, colour_state(text) if name == STATE else text) for name, text in shown]
        shown = [(name, f"\x1b[1;7;31m{text}\x1b[0m" if name == STALLED else text) for name, text in shown]
    return "".join(f"{name and name + ':':<{label_width}}{text}\n" for name, text in shown)


def to_full_builtins(value: Any) -> Any:
    """Convert a struct to builtins, including default-valued fields so that scripts see a fixed shape."""
    if isinstance(value, msgspec.Struct):
        keys = zip(value.__struct_encode_fields__, value.__struct_fields__, strict=True)
        return {key: to_full_builtins(getattr(value, name)) for key, name in keys}
    if isinstance(value, dict):
        return {str(key): to_full_builtins(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_full_builtins(item) for item in value]
    return msgspec.to_builtins(value)


def listing(
    items: Iterable[Any],
    columns: Sequence[Column],
    empty: str,
    where: str = "",
    to_data: Callable[[Any], Any] = lambda item: item,
) -> Page:
    """Return a page of the items that match `where`. `to_data` maps an item to its JSON value.

    Raises `WhereError`.
    """
    all_items = list(items)
    matching = filter_items(all_items, columns, where)
    if all_items and not matching:
        empty = f"no match for {where} in {plural(len(all_items), 'row')}"
    return Page(
        data=[to_full_builtins(to_data(item)) for item in matching],
        columns=columns,
        items=matching,
        empty=empty,
    )


def filter_items(items: Iterable[Any], columns: Sequence[Column], where: str) -> list[Any]:
    """Return the items that match a filter on column titles and raw values. Raises `WhereError`."""
    if not where:
        return list(items)
    from gridctl.model.filter.parser import parse

    found = parse(where, [column.title for column in columns])
    now_unix_s = time.time()

    def matches(item: Any) -> bool:
        row = {column.title: column.value(item) for column in columns}
        return found.matches(row, GAP.join(column.text(item) for column in columns), now_unix_s)

    return [item for item in items if matches(item)]


def present(page: Page, form: Format, *, streaming: bool = False) -> None:
    """Print a page once. `streaming` is for --watch: JSON on one line, YAML as a further document."""
    if form is Format.json:
        emit(as_json(page.data, indent=None if streaming else 2))
    elif form is Format.yaml:
        emit(("---\n" if streaming else "") + as_yaml(page.data))
    elif form is Format.csv:
        emit(as_csv(page.columns, page.items))
    elif form.template is not None:
        from gridctl.cli.jsonpath import Template

        text = Template(form.template).render(page.data)
        emit(text.removesuffix("\n") + "\n" if streaming or sys.stdout.isatty() else text)
    else:
        shown, width = (page.widened(), None) if form is Format.wide else (page, terminal_width())
        (emit if streaming else pager.show)(shown.text(width, use_colour()))
        if not page.items and page.empty:
            print_notice(page.empty)


def print_preview(page: Page) -> None:
    """Print a page to stderr, ahead of a prompt. A terminal gets the verdict again after the facts."""
    width = shutil.get_terminal_size().columns if page.verdict and sys.stderr.isatty() else None
    again = "" if width is None or not page.facts else f"\n{_facts(page.verdict, False, width)}"
    for line in (page.text(width, False) + again).splitlines():
        print_notice(line)


def fetch_and_present(
    fetch: Callable[[], T], page: Callable[[T], Page], form: Format, watch: bool = False
) -> T:
    """Fetch and print a value. With `watch`, poll forever and print again whenever the data changes."""
    value = fetch()
    if not watch:
        present(page(value), form)
        return value
    redraw = form.is_table and sys.stdout.isatty()
    last: Any = None
    while True:
        shown = page(value)
        # On a screen, a stalled job's countdown runs although its data stays the same.
        now = shown.data, [fact for fact in shown.facts if redraw and fact[0] == STALLED]
        if now != last:
            last = now
            emit("\x1b[H\x1b[2J" if redraw else "")
            present(shown, form, streaming=True)
        time.sleep(WATCH_S)
        value = fetch()


def age(t_unix_s: float) -> str:
    """Format the time since `t_unix_s`, by the local clock."""
    return units.elapsed(time.time() - t_unix_s) if t_unix_s else "-"


def local_time(t_unix_s: float) -> str:
    """Format a timestamp in local time, with the UTC offset."""
    return time.strftime("%Y-%m-%d %H:%M:%S %z", time.localtime(t_unix_s)) if t_unix_s else "-"
