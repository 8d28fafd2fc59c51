"""Read a price list: a row for each item, with its price and perhaps a range, a unit and a currency."""

import re
from pathlib import Path
from typing import NamedTuple

from gridagent.toml_file import did_you_mean
from gridctl.errors import ConfigError
from gridctl.finops.figure import Figure
from gridctl.finops.inputs import Input, catalogue
from gridctl.finops.numbers import currency, without_currency
from gridctl.finops.scenario import checked
from gridctl.finops.sheet import Row, Sheet, is_blank, read_sheet

#: A column's role -> words of its heading. The first role that fits wins: "low price" is `low`.
_HEADINGS = {
    "low": {"low", "min", "minimum"},
    "high": {"high", "max", "maximum"},
    "item": {"item", "name", "kind", "type", "capacity", "input", "key", "product", "option", "resource"},
    "price": {"price", "cost", "value", "rate", "amount", "usd"},
    "unit": {"unit", "units", "per"},
    "currency": {"currency"},
}
_SPELLINGS = {
    "hour": "h",
    "hours": "h",
    "hr": "h",
    "hourly": "h",
    "gpuh": "gpu h",
    "mo": "month",
    "monthly": "month",
    "yearly": "year",
    "annual": "year",
    "server": "node",
}
_FILLERS = {"per", "a", "an", "in", "each", "price", "cost"}
#: The input's unit -> another unit -> the factor on a price in that one.
_CONVERSIONS = {
    "tb": {"gb": 1e3, "gib": 1e12 / 2**30, "tib": 1e12 / 2**40},
    "tb month": {"gb month": 1e3, "gib month": 1e12 / 2**30, "tib month": 1e12 / 2**40},
    "kwh": {"mwh": 1e-3},
    "month": {"year": 1 / 12},
}
_UNIT_WORDS = set(
    "gpu node instance h day month year tb gb gib tib kwh mwh"
    " k m cent cents thousand thousands millions 000 000s".split()
)
_SCALED = re.compile(r"\bin (thousands|millions|cents)\b", re.IGNORECASE)
#: A price whose comma has spilled into the next column.
_SPLIT = re.compile(r"[^0-9]{0,4}[0-9]{1,3},[0-9.]+ ?\W?")
_EXPECTED = "the columns item and price, and optionally low, high, unit and currency"


class Prices(NamedTuple):
    """A price list's figures by input, and a warning for each row that was not used."""

    figures: dict[str, Figure]
    warnings: list[str]


def read_prices(path: Path, exchange_rate: float | None = None) -> Prices:
    """Read a price list. `exchange_rate` is the USD for one of its other currency. Raises `ConfigError`."""
    sheet = read_sheet(path, lambda cells: {"item", "price"} <= set(map(_role, cells)), _EXPECTED)
    reader, found = _Reader(sheet, exchange_rate), Prices({}, [])
    priced = [one for one in catalogue().values() if one.unit.startswith("USD")]
    items = {_key(name): one for one in priced for name in (one.name, *one.aliases)}
    items |= {_key(f"{name} {one.unit}"): one for one in priced for name in one.aliases}
    names = [(*one.aliases, one.name)[0] for one in priced]
    for row in sheet.rows:
        item = reader.cell(row, "item")
        where = f"{sheet.where(row)}: {item[:60]!r}"
        if (wanted := items.get(_key(item.partition("(")[0]))) is None:
            found.warnings.append(f"{where} is ignored: no such item{did_you_mean(item, names)}")
        elif is_blank(reader.cell(row, "price")):
            found.warnings.append(f"{where} is ignored: it has no price")
        elif wanted.name in found.figures:
            raise ConfigError(f"{where} already has a price ({found.figures[wanted.name].basis}); keep one")
        else:
            try:
                found.figures[wanted.name] = reader.figure(row, wanted)
            except ValueError as error:
                raise ConfigError(f"{where}: {error}") from None
    if not found.figures:
        raise ConfigError(f"{path}: no row has a price for one of these items: {', '.join(names)}")
    if exchange_rate is not None and not reader.foreign:
        raise ConfigError(f"{path} names no currency but USD: add a currency column, or omit --exchange-rate")
    return found


class _Reader:
    """Converts a sheet's prices to USD and to their inputs' units."""

    def __init__(self, sheet: Sheet, exchange_rate: float | None) -> None:
        self.sheet, self.exchange_rate = sheet, exchange_rate
        self.foreign: set[str] = set()
        self.columns: dict[str, int] = {}
        for role in _HEADINGS:
            fitting = [at for at, head in enumerate(sheet.heads) if _role(head) == role]
            fitting = [at for at in fitting if sheet.heads[at].lower() == role] or fitting
            if len(fitting) > 1:
                heads = " and ".join(repr(sheet.heads[at][:40]) for at in fitting[:2])
                raise ConfigError(f"{sheet.path}: {heads} could both be the {role}; call only one {role!r}")
            self.columns |= dict(zip([role], fitting, strict=False))
        if scaled := _SCALED.search(" ".join(sheet.titles)):
            raise ConfigError(f"{sheet.path}: the title says {scaled[0]!r}; write the prices in full")
        written = [self.cell(row, role) for row in sheet.rows for role in ("price", "unit", "currency")]
        #: of a price that names none
        self.implied = set(map(currency, (*sheet.titles, *written))) - {""}

    def cell(self, row: Row, role: str) -> str:
        return row.cells[self.columns[role]] if role in self.columns else ""

    def figure(self, row: Row, wanted: Input) -> Figure:
        at = self.columns["price"]
        joined = self.sheet.delimiter.join(row.cells[at : at + 2])
        if at + 1 not in self.columns.values() and _SPLIT.fullmatch(joined) and "," not in row.cells[at]:
            raise ValueError(f"is {joined} one number? Quote it if so, or else write {row.cells[at]}.00")
        roles = ["price" if is_blank(self.cell(row, role)) else role for role in ("low", "price", "high")]
        values = [self._usd(row, role, wanted) for role in roles]
        if values != sorted(values):
            raise ValueError("the price must lie between low and high")
        basis = f"{self.sheet.path.name}, line {row.line}"
        return checked(wanted, values[:1] if values[0] == values[2] else values, basis)

    def _usd(self, row: Row, role: str, wanted: Input) -> float:
        written, *_ = re.split(r"/|\bper\b", self.cell(row, role))
        value = self.sheet.number(row, self.columns[role], written.strip())
        if value is None:
            raise ValueError(f"the {role} has no number")
        cells = [self.cell(row, one) for one in (role, "price")]
        labels = [self.sheet.heads[self.columns[one]] for one in (role, "price")]
        labels.append(self.cell(row, "item").partition("(")[2])
        units = [_key(unit) for cell in cells for unit in re.split(r"/|\bper\b", cell, maxsplit=1)[1:]]
        units += ["" if is_blank(self.cell(row, "unit")) else _key(self.cell(row, "unit"))]
        units += [" ".join(word for word in _key(label).split() if word in _UNIT_WORDS) for label in labels]
        named = set(map(currency, (*cells, *labels, self.cell(row, "unit"))))
        if not is_blank(code := self.cell(row, "currency")):
            named.add(currency(code) or code[:20].upper())
        return round(
            value * _factor(wanted, set(units) - {""}) * self._rate(named - {""} or self.implied), 12
        )

    def _rate(self, named: set[str]) -> float:
        if named <= {"USD"}:
            return 1.0
        if len(named) > 1:
            raise ValueError(f"it may be in {' or '.join(sorted(named))}; name one currency in each row")
        self.foreign |= named
        money = " and ".join(sorted(self.foreign))
        if len(self.foreign) > 1:
            raise ValueError(f"the file has prices in {money}; convert one of them to USD")
        if self.exchange_rate is None:
            raise ValueError(
                f"it is in {money}, and results are in USD: give --exchange-rate, the USD for 1 {money}"
            )
        return self.exchange_rate


def _factor(wanted: Input, units: set[str]) -> float:
    own = _key(wanted.unit)
    factors = {own: 1.0, **_CONVERSIONS.get(own, {})}
    if len(units) > 1 or not units <= factors.keys():
        raise ValueError(f"its unit is {' or '.join(sorted(units))[:60]!r}; give the price in {wanted.unit}")
    return factors[min(units, default=own)]


def _words(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text.lower())


def _key(text: str) -> str:
    """Return a name or a unit without its currency, punctuation and manner of spelling."""
    return " ".join(
        _SPELLINGS.get(word, word) for word in _words(without_currency(text)) if word not in _FILLERS
    )


def _role(head: str) -> str:
    words = {*_words(head), *(["price"] if currency(head) and not re.search(r"[0-9]", head) else [])}
    return next((role for role, known in _HEADINGS.items() if words & known), "")
