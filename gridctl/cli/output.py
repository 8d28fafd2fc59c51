"""Write data to stdout in several formats, and messages to stderr. Untrusted text is always escaped."""

import enum
import os
import select
import shutil
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any, TextIO

from gridctl.cli.exits import Exit
from gridctl.common.cells import csv_cell, flatten
from gridctl.common.visible import visible

if TYPE_CHECKING:
    from rich.console import Console

CELL_MIN = 6
GAP = "  "
ELLIPSIS = "…"
#: The label of a fact that is printed loudly.
STALLED = "STALLED"
#: The only column and fact that is coloured: elsewhere "open" or "done" may mean anything.
STATE = "state"

#: SGR colour code -> states shown in it. The word is always printed too.
_SGR = {
    "31": {
        "lost",
        "failed",
        "undo-failed",
        "unreachable",
        "fail",
        "faulty",
        "died",
        "stalled",
        "open",
        "held",
        "expired",
        "damaged",
        "rejected",
        "untrusted",
        "retired",
    },
    "33": {
        "unknown",
        "incomplete",
        "resuming",
        "standing",
        "aborted",
        "interrupted",
        "warn",
        "frozen",
        "cordoned",
        "quarantined",
        "running",
        "suspect",
    },
    "32": {"training", "done", "finished", "ok", "parked", "warm", "ready", "healthy"},
}


class _Stdout:
    writes = 0


_stdout = _Stdout()


class Format(enum.StrEnum):
    """Output formats. `csv` has the table's columns; `json` and `yaml` have all fields."""

    table = "table"
    json = "json"
    yaml = "yaml"
    csv = "csv"
    wide = "wide"

    @classmethod
    def _missing_(cls, value: object) -> "Format | None":
        """Make a format of `jsonpath=TEMPLATE`."""
        if not isinstance(value, str) or value.partition("=")[0] != "jsonpath":
            return None
        made = str.__new__(cls, value)
        made._name_, made._value_ = "jsonpath", value
        return made

    @property
    def template(self) -> str | None:
        """The template of `jsonpath=`; None for the other formats."""
        return self.value.partition("=")[2] if self.startswith("jsonpath") else None

    @property
    def is_table(self) -> bool:
        """Whether it is for people to read."""
        return self in (Format.table, Format.wide)


@dataclass(frozen=True)
class Column:
    """A table or CSV column. `value` extracts it from an item; `show` formats it for the table."""

    title: str
    value: Callable[[Any], Any]
    show: Callable[[Any], str] | None = None
    wraps: bool = False  #: wrap instead of truncating; last column only
    label: str = ""  #: the table's heading, if it differs from `title`, which CSV and filters use
    cell: Callable[[Any], str] | None = None  #: in place of `show`, where the text needs the whole item

    @property
    def heading(self) -> str:
        """The label, or the title without its unit suffix if `show` prints the unit.

        Escaped, because column names can come from user SQL.
        """
        name = self.title.removesuffix("_unix_s").removesuffix("_s") if self.show else self.title
        return escape(self.label or name.replace("_", " "))

    def text(self, item: Any) -> str:
        """Return the item's cell text, escaped for a terminal."""
        if self.cell:
            return escape(self.cell(item)) or "-"
        value = self.value(item)
        return escape(self.show(value) if self.show else flatten(value)) or "-"


def attribute_columns(*names: str) -> tuple[Column, ...]:
    """Return a plain column for each of these attributes of an item."""
    return tuple(Column(name, attrgetter(name)) for name in names)


def key_columns(*names: str) -> tuple[Column, ...]:
    """Return a plain column for each of these keys of an item."""
    return tuple(Column(name, itemgetter(name)) for name in names)


def escape(text: object) -> str:
    """Escape control characters, direction marks and line breaks in untrusted text."""
    return visible(str(text))


def display_width(text: str) -> int:
    """Return the width of `text` in terminal columns."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # late: most output is ASCII, and rich slows every command's start

    return cell_len(text)


def truncate(text: str, max_width: int) -> str:
    """Truncate `text` to `max_width` columns, ending in an ellipsis if anything is dropped."""
    if display_width(text) <= max_width:
        return text
    from rich.cells import set_cell_size

    return set_cell_size(text, max_width - 1) + ELLIPSIS


def wrap(text: str, max_width: int) -> list[str]:
    """Wrap `text` to `max_width` columns, breaking between words where possible. It is never markup."""
    text = text.lstrip(" ")
    if display_width(text) <= max_width:
        return [text]
    from rich.text import Text

    return [line.plain.rstrip(" ") for line in Text(text).wrap(_rich_console(), max(max_width, 2))]


@cache
def _rich_console() -> "Console":
    from rich.console import Console

    return Console()


def fit(widths: Sequence[int], max_width: int) -> list[int]:
    """Narrow the widest columns until all fit or none is wider than `CELL_MIN`."""
    fitted = list(widths)
    while fitted and sum(fitted) + len(GAP) * (len(fitted) - 1) > max_width:
        widest = max(range(len(fitted)), key=fitted.__getitem__)
        if fitted[widest] <= CELL_MIN:
            break
        fitted[widest] -= 1
    return fitted


def table(columns: Sequence[Column], items: Sequence[Any], *, width: int | None, colour: bool) -> str:
    """Render an aligned table. `width` is the terminal's, or None for no limit (a pipe, a file).

    rich's `Table` takes fifty times as long: five seconds for 10,000 rows.
    """
    if not items:
        return ""
    rows = [[column.text(item) for column in columns] for item in items]
    titles = [column.heading.upper() for column in columns]
    widths = [max(map(display_width, texts)) for texts in zip(titles, *rows, strict=True)]
    if width is not None:
        widths = fit(widths, width)
    numeric = [all(isinstance(c.value(item), int | float | None) for item in items) for c in columns]
    state = next((i for i, column in enumerate(columns) if column.title == STATE), None)
    lines = [_line(titles, widths, numeric, width)]
    for row in rows:
        last = wrap(row[-1], widths[-1]) if columns[-1].wraps else [row[-1]]
        line = _line([*row[:-1], last[0]], widths, numeric, width)
        lines.append(_colour_state_cell(line, row, widths, state) if colour and state is not None else line)
        lines += [_line([*[""] * (len(row) - 1), more], widths, numeric, width) for more in last[1:]]
    return "\n".join(lines) + "\n"


def _line(texts: Sequence[str], widths: Sequence[int], numeric: Sequence[bool], width: int | None) -> str:
    parts = []
    for text, column_width, right in zip(texts, widths, numeric, strict=True):
        shown = truncate(text, column_width)
        blank = " " * (column_width - display_width(shown))
        parts.append(blank + shown if right else shown + blank)
    line = GAP.join(parts).rstrip()
    return line if width is None else truncate(line, width)


def _colour_state_cell(line: str, row: Sequence[str], widths: Sequence[int], state: int) -> str:
    """Colour the state cell of `line`, unless it was truncated."""
    start = 0
    for text, column_width in zip(row[:state], widths[:state], strict=True):
        shown = truncate(text, column_width)
        start += len(shown) + column_width - display_width(shown) + len(GAP)
    end = start + len(row[state])
    return line[:start] + colour_state(row[state]) + line[end:] if line[start:end] == row[state] else line


def colour_state(word: str) -> str:
    """Return a state word in its colour."""
    for sgr, words in _SGR.items():
        if word in words:
            return f"\x1b[{sgr}m{word}\x1b[0m"
    return word


def as_json(data: Any, *, indent: int | None = 2) -> str:
    """Return ASCII-only JSON, so that the data cannot control a terminal."""
    import json

    return json.dumps(data, indent=indent, ensure_ascii=True) + "\n"


def as_yaml(data: Any) -> str:
    """Return ASCII-only YAML, preserving key order."""
    import yaml

    text: str = yaml.safe_dump(
        data, sort_keys=False, allow_unicode=False, default_flow_style=False, width=110
    )
    return text


def as_csv(columns: Sequence[Column], items: Sequence[Any], *, header: bool = True) -> str:
    """Return the columns' raw values as CSV; lists are space-separated."""
    import csv
    import io

    out = io.StringIO()
    writer = csv.writer(out, lineterminator="\n")
    if header:
        writer.writerow([csv_cell(column.title) for column in columns])
    writer.writerows([[csv_cell(column.value(item)) for column in columns] for item in items])
    return out.getvalue()


def emit(text: str) -> None:
    """Write data to stdout and flush. A broken pipe ends the program quietly."""
    if text:
        count_data_write()
    _write(sys.stdout, text)


def emit_if_possible(text: str) -> None:
    """Write data to stdout as a command ends. A failed write must not change the exit code."""
    try:
        emit(text)
    except (OSError, SystemExit):
        _redirect_to_devnull(sys.stdout)


def count_data_write() -> None:
    """Note that data goes to stdout. Call it before writing there without `emit`."""
    _stdout.writes += 1


def data_writes() -> int:
    """Return how often this process has written data to stdout."""
    return _stdout.writes


def discard_blocked_output() -> None:
    """Discard buffered output if stdout is not writable, so that a stalled reader cannot block the exit."""
    ready = select.poll()
    ready.register(sys.stdout, select.POLLOUT)
    if not ready.poll(0):
        _redirect_to_devnull(sys.stdout)


def print_notice(text: str) -> None:
    """Print a message, never data, to stderr.

    A write error such as a full disk loses only the message; the exit code still reports the outcome.
    """
    try:
        _write(sys.stderr, escape(text) + "\n")
    except OSError:
        _redirect_to_devnull(sys.stderr)


def _write(stream: TextIO, text: str) -> None:
    try:
        stream.write(encodable(text, stream.encoding or "utf-8"))
        stream.flush()
    except BrokenPipeError:
        _redirect_to_devnull(stream)
        raise SystemExit(Exit.BROKEN_PIPE) from None


def _redirect_to_devnull(stream: TextIO) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # the interpreter flushes again at exit


def encodable(text: str, encoding: str) -> str:
    """Return `text` with backslash escapes for the characters that `encoding` lacks."""
    try:
        text.encode(encoding)
    except UnicodeEncodeError:
        return text.replace(ELLIPSIS, "~").encode(encoding, "backslashreplace").decode(encoding)
    return text


def open_streams() -> None:
    """Open closed standard streams on /dev/null, before a socket or file takes their descriptors."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115


def on_terminal() -> bool:
    """Return whether a full-screen UI can run. It is drawn on stderr because stdout is for data."""
    return sys.stdin.isatty() and sys.stderr.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def terminal_width() -> int | None:
    """Return the terminal's width, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def use_colour() -> bool:
    """Return whether to use colour: only on a terminal, and honouring NO_COLOR (https://no-color.org)."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
