"""Read a table as spreadsheets save it: any usual delimiter, encoding and decimal mark, under title rows."""

import csv
import io
import re
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from gridagent.common import quantity
from gridctl.common.decoding import decode
from gridctl.errors import ConfigError

_BYTES_MAX = 4 << 20
_TITLE_ROWS_MAX = 50
_DELIMITERS = ";\t,|"
_WORKBOOKS = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_UNKNOWN = {"", "-", "–", "—", "?", "n/a", "na", "#n/a", "none", "null", "unknown", "tbd"}


class SheetRow(NamedTuple):
    """A row, with a cell for each heading."""

    line: int
    cells: list[str]


class Sheet:
    """The headings and the rows below them."""

    def __init__(self, path: Path, heads: list[str], delimiter: str) -> None:
        self.path, self.heads, self.delimiter = path, heads, delimiter
        self.rows: list[SheetRow] = []
        self.titles: list[str] = []  #: the rows above the header

    def where(self, row: SheetRow) -> str:
        return f"{self.path}, line {row.line}"

    def number(self, row: SheetRow, column: int, text: str | None = None, mark: str = "") -> float | None:
        """Return the number in a cell, or in `text` of it; None if there is none. Raises `ConfigError`."""
        text = row.cells[column] if text is None else text
        try:
            return None if is_blank(text) else quantity.number(text, mark or self.mark)
        except ValueError as error:
            raise ConfigError(f"{self.where(row)}, column {self.heads[column][:40]!r}: {error}") from None

    @cached_property
    def mark(self) -> str:
        """The decimal mark, if the file's numbers agree on one."""
        cells = {cell.partition("/")[0].removesuffix("!") for row in self.rows for cell in row.cells}
        marks = set(map(quantity.decimal_mark, cells)) - {""}
        return marks.pop() if len(marks) == 1 else ""


def is_blank(cell: str) -> bool:
    """Return whether a cell says that it has no value."""
    return cell.lower() in _UNKNOWN


def read_sheet(path: Path, is_header: Callable[[list[str]], bool], expected: str) -> Sheet:
    """Read the table under the row that `is_header`, as `expected` describes it. Raises `ConfigError`."""
    text = _text(path)
    headers = [
        (row, delimiter)
        for delimiter in _DELIMITERS
        for row in islice(_rows(path, text, delimiter), _TITLE_ROWS_MAX)
        if is_header(row.cells)
    ]
    if not headers:
        raise ConfigError(f"{path}: found no header row; expected {expected}")
    # A title may pass for a header, but it has fewer cells.
    header, delimiter = max(headers, key=lambda one: (sum(map(bool, one[0].cells)), -one[0].line))
    sheet = Sheet(path, header.cells, delimiter)
    for row in _rows(path, text, delimiter):
        missing = len(header.cells) - len(row.cells)
        if row.line < header.line:
            sheet.titles.append(" ".join(row.cells))
        elif missing < 0:
            raise ConfigError(
                f"{sheet.where(row)}: more cells than headings; quote a value that has {delimiter!r} in it"
            )
        elif row.cells != header.cells:
            sheet.rows.append(SheetRow(row.line, row.cells + [""] * missing))
    if not sheet.rows:
        raise ConfigError(f"{sheet.where(header)}: there are no rows under this header")
    if text.count('"') % 2 and any("\n" in cell for cell in sheet.rows[-1].cells):
        raise ConfigError(f"{sheet.where(sheet.rows[-1])}: a quote is never closed")
    return sheet


def _rows(path: Path, text: str, delimiter: str) -> Iterator[SheetRow]:
    reader = csv.reader(io.StringIO(text, newline=None), delimiter=delimiter, skipinitialspace=True)
    line = 1
    try:
        for written in reader:
            # Excel's text.
            cells = [re.sub(r'^="(.*)"$|^\'(?=[0-9])', r"\1", cell.strip()) for cell in written]
            while cells and not cells[-1]:
                cells.pop()
            if any(cell.strip("-:") for cell in cells) and not cells[0].startswith("# "):
                yield SheetRow(line, cells)
            line = reader.line_num + 1
    except csv.Error as error:
        raise ConfigError(f"{path}, line {line}: cannot read it as CSV: {error}") from None


def _text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from error
    if content.startswith(_WORKBOOKS):
        raise ConfigError(f"{path} is a workbook: save the sheet as CSV")
    if len(content) > _BYTES_MAX:
        raise ConfigError(f"{path} is larger than {_BYTES_MAX >> 20} MiB; is it the right file?")
    text = decode(content)
    if "\0" in text or not text.strip():
        raise ConfigError(f"{path} is {'not text' if text.strip() else 'empty'}: save the sheet as CSV")
    return re.sub("[\ufeff\u200b\x1a]", "", text)
