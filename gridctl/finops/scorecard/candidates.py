"""Read what vendors declare: a table with a row for each node on offer."""

import re
from contextlib import suppress
from pathlib import Path

import msgspec

from gridagent.common import quantity
from gridagent.common.quantity import Unit
from gridctl.errors import ConfigError
from gridctl.finops.figure import CONFIGURED, Figure, exact
from gridctl.finops.inputs.scorecard import CHECKPOINT, ENCRYPTION, FIRMWARE, HANDOFF, METRICS, POWER, Metric
from gridctl.finops.sheet import Sheet, SheetRow, is_blank, read_sheet

_NAMES = ("name", "candidate", "node class", "class", "model", "node", "offer", "product", "vendor")
#: A heading is one of these and perhaps a unit. "Firmware version" and "node power" are something else.
_HEADS = {
    FIRMWARE.name: "firmware( save( and)? restore)?( time)?",
    CHECKPOINT.name: "checkpoint( overhead| time)?",
    POWER.name: "(sustained )?(card |gpu )?power|thermal( tolerance)?",
    HANDOFF.name: "(scheduler )?hand ?(off|over)( latency)?",
    ENCRYPTION.name: "encrypt(ed|ion)( snapshots?( support)?)?|security( compliance)?",
    "driver": "driver( version)?",
}
_METRICS = {metric.name: metric for metric in METRICS}
#: A longer time in a heading is no unit: "firmware year".
_UNIT_MAX_S = 60
_ANSWERS = dict.fromkeys(("yes", "y", "true", "1", "1.0", "ja", "wahr", "oui", "vrai", "✓"), 1)
_ANSWERS |= dict.fromkeys(("no", "n", "false", "0", "0.0", "nein", "falsch", "non", "faux", "✗"), 0)
_VALUE_MAX = 1e9


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """A node on offer, or what is declared of one of the fleet's classes."""

    name: str
    driver: str = ""
    figures: dict[str, Figure] = {}  #: by metric
    ignored: list[str] = []  #: headings of cells that were not understood


def read_candidates(path: Path) -> list[Candidate]:
    """Return a file's candidates. Raises `ConfigError`."""
    sheet = read_sheet(
        path,
        lambda cells: any(words(cell) in _NAMES for cell in cells) and any(map(_meaning, cells)),
        f"a column name, and some of {', '.join(_HEADS)}",
    )
    heads = [words(head) for head in sheet.heads]
    columns = {"name": next(heads.index(name) for name in _NAMES if name in heads)}
    units = {}
    for column, head in enumerate(sheet.heads):
        if meaning := _meaning(head):
            if columns.setdefault(meaning[0], column) != column:
                raise ConfigError(f"{path}: two columns give {meaning[0]}; remove one")
            units[meaning[0]] = meaning[1]
    found: dict[str, Candidate] = {}
    for row in sheet.rows:
        name = " ".join(row.cells[columns["name"]].split())
        if words(name) in ("total", "sum", "average") or name.startswith("```"):
            continue
        if not name or name.casefold() in found:
            problem = f"{name[:60]!r} is listed twice" if name else "the name is missing"
            raise ConfigError(f"{sheet.where(row)}: {problem}; give each row its own name")
        basis = f"declared in {path.name}"
        found[name.casefold()] = Candidate(
            name=name,
            driver=row.cells[columns["driver"]] if "driver" in columns else "",
            figures={
                m.name: exact(
                    _value(sheet, row, columns[m.name], m, units[m.name]), m.unit, CONFIGURED, basis
                )
                for m in METRICS
                if m.name in columns and not is_blank(row.cells[columns[m.name]])
            },
            ignored=[
                head for at, head in enumerate(sheet.heads) if row.cells[at] and at not in columns.values()
            ],
        )
    return list(found.values())


def words(text: str) -> str:
    """Return a heading's words in lower case, without punctuation."""
    return " ".join(re.findall(r"[^\W_]+", text.lower()))


def _meaning(head: str) -> tuple[str, Unit] | None:
    """Return what a column gives, and its unit."""
    for name, pattern in _HEADS.items():
        if found := re.fullmatch(f"(?:{pattern})(?: in)? ?(?P<unit>.*)", words(head)):
            if not found["unit"] or (name == ENCRYPTION.name and found["unit"] in ("yes no", "boolean")):
                return name, {}
            with suppress(ValueError, KeyError):
                unit = quantity.unit(re.sub(r" (?:per )?", "/", found["unit"]))  # `words` drops the slash
                if unit.keys() == quantity.unit(_METRICS[name].unit).keys():
                    return (name, unit) if unit.get("time", 0) <= _UNIT_MAX_S else None
            return None
    return None


def _value(sheet: Sheet, row: SheetRow, column: int, metric: Metric, unit: Unit) -> float:
    cell = row.cells[column]
    where = f"{sheet.where(row)}, column {sheet.heads[column][:40]!r}"
    if metric is ENCRYPTION:
        if cell.lower() not in _ANSWERS:
            raise ConfigError(f"{where}: write yes or no, not {cell[:40]!r}")
        return _ANSWERS[cell.lower()]
    value = 0.0
    with suppress(ValueError):
        digits, own = quantity.split(cell)
        value = quantity.converted(sheet.number(row, column, digits) or 0, own or unit, metric.unit)
    # A 0 for "not offered" would meet every upper limit.
    if not 1e-9 <= value <= _VALUE_MAX or quantity.currency(cell):
        raise ConfigError(
            f"{where}: expected {metric.unit} above 0 and up to {_VALUE_MAX:,.0f}, not {cell[:40]!r};"
            " leave the cell empty if it is not known"
        )
    return value
