"""Read a price list: a row for each item, with its price and perhaps a range, a unit and a currency."""

import re
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from gridagent.common import quantity
from gridagent.common.quantity import Unit, currency, merged
from gridagent.common.toml_file import WARNINGS_MAX, did_you_mean
from gridctl.errors import ConfigError
from gridctl.finops.figure import PRIOR, Figure
from gridctl.finops.inputs import Input, catalogue
from gridctl.finops.inputs.common import GPUS_PER_NODE, NODE_USD, USD_PER_GPU_H
from gridctl.finops.plausible import CONFIRMED, is_plausible, likely_mark
from gridctl.finops.scenario import Scenario, checked, per_node
from gridctl.finops.sheet import Sheet, SheetRow, is_blank, read_sheet

#: A column's role -> words of its heading. The first role that fits wins: "low price" is `low`.
_HEADINGS = {
    "low": {"low", "min", "minimum"},
    "high": {"high", "max", "maximum"},
    "item": {"item", "name", "kind", "type", "capacity", "input", "key", "product", "option", "resource"},
    "price": {"price", "cost", "value", "rate", "amount", "usd"},
    "unit": {"unit", "units", "per"},
    "currency": {"currency"},
    "description": {"description", "service", "component", "category", "sku"},  # the item, if none is
}
_GPUS = re.compile(r"(number of |no of )?gpus( per (node|server|instance))?|gpu count")
#: Headings over the price's unit, over what may be its period, and over periods and numbers that are not.
_MEASURES = {"uom", "measure", "measurement"}
_PERIODS = {"period", "frequency", "cycle", "interval"}
_TERMS = set(
    "term commitment commit contract order qty quantity review renewal valid notice warranty".split()
)
_SPELLINGS = {"hour": "h", "hours": "h", "hr": "h", "hourly": "h", "gpuh": "gpu h", "server": "node"}
_SPELLINGS |= {"mo": "month", "monthly": "month", "yearly": "year", "annual": "year"}
_FILLERS = {"per", "a", "an", "in", "each", "price", "cost"}
#: What a quote says about the hardware: the GPU's model, perhaps how many, and words that go with it.
_MODEL = re.compile(
    r"\b(?:([1-9][0-9]?) ?x ?)?(?:nvidia |amd )?(?:[dh]gx )?"
    r"(?:g?[abhv][1-4]00|h20|[ah]800|l40s?|mi[23][0-9]{2}[ax]?)\b"
    r"(?: (?:sxm[0-9]?|pcie|nvl|[0-9]{2,3} ?gb)\b)*"
)
#: "GPU node" is a node, not a node's price for each GPU; in "reserved 3 years" the years are a term.
_DESCRIBING = re.compile(r"(?<![0-9] )\b(?:gpu|compute|training) (?=node\b)|\b(?:purchase|capacity)\b")
_TERM = re.compile(r"\b[0-9]{1,2} ?(?:y|yrs?|years?|months?)\b(?: term| commit\w*)?")
_SCALED = re.compile(r"\bin (thousands|millions|cents)\b", re.IGNORECASE)
#: A price whose comma has spilled into the next column.
_SPLIT = re.compile(r"[^0-9]{0,4}[0-9]{1,3},([0-9.]+ ?(k|M|USD|EUR|\W)? ?((/|per ) ?([0-9]+ )?[A-Za-z].*)?)")
_EXPECTED = (
    "the columns item and price, and optionally low, high, unit and currency, headed in English."
    " Give each price a row of its own, such as: on-demand,4.10,GPU-hour"
)

#: A unit outside the unit column is applied: never; if only that makes the price usual; unless that makes a
#: usual price unusual; always.
_MENTIONED, _POSSIBLE, _LIKELY, _SURE = range(4)

_unit = partial(quantity.unit, priced=True)


class Prices(NamedTuple):
    """A price list's figures by input, and a warning for whatever was not used, or was assumed."""

    figures: dict[str, Figure]
    warnings: list[str]


class _Item(NamedTuple):
    """What a row's name means."""

    wanted: Input
    unit: Unit  #: that the name states, as in "annual budget"
    is_exact: bool  #: otherwise the row may mean something else, so its faults are only warnings
    taken_as: str = ""  #: the name without the words that describe the hardware, if it had any


def read_prices(path: Path, exchange_rate: float | None = None, known: Scenario | None = None) -> Prices:
    """Read a price list. Raises `ConfigError`.

    `exchange_rate` is the USD for one of its other currency; `known` has the GPUs of a node.
    """
    sheet = read_sheet(path, _is_header, _EXPECTED)
    reader = _Reader(sheet, exchange_rate, (known or Scenario())[GPUS_PER_NODE])
    names = [(*one.aliases, one.name)[0] for one in _priced()]
    rows = [(row, _item(reader.cell(row, "item"))) for row in sheet.rows]
    for row, item in sorted(rows, key=lambda pair: bool(pair[1] and not pair[1].is_exact)):
        if item is None:
            meant = did_you_mean(reader.cell(row, "item"), names) if len(reader.notes) < WARNINGS_MAX else ""
            reader.notes.append(f"{reader.where(row)} is ignored: no such item{meant}")
        elif is_blank(reader.cell(row, "price")):
            reader.notes.append(f"{reader.where(row)} is ignored: it has no price")
        else:
            reader.add(row, item)
    if not reader.figures:
        why = "".join(f"\n  {note}" for note in reader.notes[:3])
        raise ConfigError(f"{path}: no row has a price for one of these items: {', '.join(names)}{why}")
    if exchange_rate is not None and not reader.foreign:
        raise ConfigError(f"{path} names no currency but USD: add a currency column, or omit --exchange-rate")
    unused = [reader.heading(at) for at in reader.others if at not in reader.used]
    columns = [f"{path}: columns that are not used: {', '.join(unused)}"] if unused else []
    return Prices(reader.figures, reader.notes + columns)


class _Reader:
    """Converts a sheet's prices to USD and to their inputs' units."""

    def __init__(self, sheet: Sheet, exchange_rate: float | None, gpus: Figure) -> None:
        self.sheet, self.exchange_rate, self.gpus = sheet, exchange_rate, gpus
        self.figures: dict[str, Figure] = {}
        self.notes: list[str] = []
        self.foreign: set[str] = set()
        self.columns = _columns(sheet)
        #: the columns without a role, and those of them that gave a unit or a currency
        self.others = [
            at
            for at, head in enumerate(sheet.heads)
            if at not in self.columns.values() and (head or any(row.cells[at] for row in sheet.rows))
        ]
        self.used: set[int] = set()
        if scaled := _SCALED.search(" ".join(sheet.titles)):
            raise ConfigError(f"{sheet.path}: the title says {scaled[0]!r}; write the prices in full")
        written = [self.cell(row, role) for row in sheet.rows for role in ("price", "unit", "currency")]
        #: of a price that names none
        self.implied = set(map(currency, (*sheet.titles, *written))) - {""}

    def cell(self, row: SheetRow, role: str) -> str:
        return row.cells[self.columns[role]] if role in self.columns else ""

    def where(self, row: SheetRow) -> str:
        return f"{self.sheet.where(row)}: {self.cell(row, 'item')[:60]!r}"

    def heading(self, at: int) -> str:
        return repr(self.sheet.heads[at][:40]) if self.sheet.heads[at] else f"column {at + 1}"

    def add(self, row: SheetRow, item: _Item) -> None:
        try:
            self._check_commas(row)
            price = _Price(self, row, item)
            figure = price.figure()
            if earlier := self.figures.get(price.wanted.name):
                raise ValueError(f"{price.wanted.name} already has a price ({earlier.basis}); keep one")
        except ValueError as error:
            if item.is_exact:
                raise ConfigError(f"{self.where(row)}: {error}") from None
            self.notes.append(f"{self.where(row)} is ignored: {error}")
            return
        self.figures[price.wanted.name] = figure
        read_as = f"{self.where(row)} is read as {figure.value:,.10g} {figure.unit}"
        self.notes += [f"{read_as}: {'; '.join(price.notes)}"] if price.notes else []

    def _check_commas(self, row: SheetRow) -> None:
        numbers = {self.columns.get(role) for role in ("low", "price", "high", "gpus")}
        for at in sorted(self.columns[role] for role in self.columns.keys() & {"low", "price", "high"}):
            joined = self.sheet.delimiter.join(row.cells[at : at + 2])
            if "," in row.cells[at] or not (found := _SPLIT.fullmatch(joined)):
                continue
            if found[3] and not _whole_unit(found[3]):  # a date, such as 12/Mar
                continue
            if re.match("0[0-9]", found[1]) or (at + 1 not in numbers and at == self.columns["price"]):
                raise ValueError(f"is {joined} one number? Quote it if so, or else write {row.cells[at]}.00")

    def rate(self, named: set[str]) -> float:
        """Return the USD for one of a price's currency."""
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


class _Price:
    """One row. Its value, unit column and headings state its unit; any other cell may add to that."""

    def __init__(self, reader: _Reader, row: SheetRow, item: _Item) -> None:
        self.reader, self.row, self.wanted = reader, row, item.wanted
        self.cell = partial(reader.cell, row)
        self.remark = self.cell("item").partition("(")[2]
        self.notes = [f"it is taken as {item.taken_as!r}"] if item.taken_as else []
        self.gpus = reader.gpus.value
        self.unit = merged(item.unit, {} if is_blank(self.cell("unit")) else _unit(self.cell("unit")))

    def figure(self) -> Figure:
        if counted := re.fullmatch(r"([1-9][0-9]{0,2}) ?(x.*)?", self.cell("gpus")):
            self.gpus = int(counted[1])
        self._add_other_cells()
        roles = ["price" if is_blank(self.cell(role)) else role for role in ("low", "price", "high")]
        values = [self._usd(role, self.unit) for role in roles]
        if values != sorted(values):
            raise ValueError("the price must lie between low and high")
        unit = self._stated("price", self.unit)
        self.wanted = self._meant(unit)
        divided = per_node(self.wanted, unit, self.gpus)
        if divided and not counted and self.reader.gpus.source == PRIOR:
            self.notes.append(
                f"a node is taken to have {self.gpus:g} GPUs, unless you set {GPUS_PER_NODE.flag}"
            )
        basis = f"{self.reader.sheet.path.name}, line {self.row.line}{divided}"
        if any(self.cell(role).endswith("!") for role in roles):
            basis += CONFIRMED
        return checked(self.wanted, values[:1] if values[0] == values[2] else values, basis)

    def _meant(self, unit: Unit) -> Input:
        """Return the input that is priced: a node by the hour is not bought."""
        return USD_PER_GPU_H if self.wanted is NODE_USD and unit.get("/time") == 3600 else self.wanted

    def _stated(self, role: str, unit: Unit) -> Unit:
        """Return the whole unit of a cell. What low and high leave out is as for the price."""
        heads, columns = self.reader.sheet.heads, self.reader.columns
        own, price = (
            quantity.split(self.cell(one).removesuffix("!"), priced=True)[1] for one in (role, "price")
        )
        price.pop("scale", None)  # $1.2M says nothing about the 900,000 beside it
        unit = merged(unit, own, _unit(heads[columns[role]], prose=True))
        unit = _unit(heads[columns["price"]], prose=True) | price | unit
        return unit if self._meant(unit) is self.wanted or "/gpu" in unit else _unit("node") | unit

    def _usd(self, role: str, unit: Unit) -> float:
        sheet, text = self.reader.sheet, self.cell(role).removesuffix("!")
        rate, unit = self.reader.rate(self._currencies(role)), self._stated(role, unit)
        digits, wanted = quantity.split(text, priced=True)[0], self._meant(unit)

        def read(mark: str) -> float:
            return quantity.converted(quantity.number(digits, mark), unit, wanted.unit, self.gpus) * rate

        mark = sheet.mark or likely_mark(wanted, read) or ("." if text.startswith("$") else "")
        if not sheet.mark and mark == "," and "," in digits:
            mark = ""  # a decimal comma is never guessed
        sheet.number(self.row, self.reader.columns[role], digits, mark)  # names the column if it is unclear
        return round(read(mark), 12)

    def _currencies(self, role: str) -> set[str]:
        reader = self.reader
        texts = [self.remark, self.cell("unit")]
        for one in (role, "price"):
            texts += [self.cell(one), reader.sheet.heads[reader.columns[one]]]
        named = set(map(currency, texts)) - {""}
        if not is_blank(code := self.cell("currency")):
            named.add(currency(code) or code[:20].upper())
        for at in reader.others if not named else ():
            if currency(cell := self.row.cells[at]) and _whole_unit(cell) is not None:
                named.add(currency(cell))
                reader.used.add(at)
        return named or reader.implied

    def _add_other_cells(self) -> None:
        """Apply units from other cells. "Monthly" may only say when the bill comes: the price tells."""
        for at, text, unit, weight in sorted(self._hints(), key=lambda hint: -hint[3]):
            stated = self._stated("price", self.unit)
            agrees = unit and all(stated.get(dimension, size) == size for dimension, size in unit.items())
            (before, was_usual), (after, is_usual) = self._tried(self.unit), self._tried(unit | self.unit)
            where = f"{text[:40]!r}" + (f" under {self.reader.heading(at)}" if at >= 0 else "")
            needed = {(False, True): _POSSIBLE, (True, False): _SURE}.get((was_usual, is_usual), _LIKELY)
            if agrees and after is not None and (weight >= needed or after == before):
                self.unit |= unit
                self.reader.used |= {at} if weight >= _LIKELY or after != before else set()
                if weight < _SURE and after != before:
                    self.notes.append(f"{where} is taken as its unit")
            elif weight >= _LIKELY or (agrees and is_usual):
                self.notes.append(f"{where} is not taken as its unit; if it is, put it in a column 'unit'")

    def _tried(self, unit: Unit) -> tuple[float | None, bool]:
        """Return the price as it would be with a unit, if it can have that, and whether it is usual."""
        with suppress(ValueError, ConfigError):
            usd = self._usd("price", unit)
            return usd, is_plausible(self._meant(self._stated("price", unit)), usd)
        return None, False

    def _hints(self) -> Iterator[tuple[int, str, Unit, int]]:
        """Yield the column, text, unit and weight of whatever else may give a unit."""
        sheet = self.reader.sheet
        if unit := _mentioned(self.remark):
            sure = re.match(r"\W*(USD)? ?(/|per )", self.remark, re.IGNORECASE)
            yield -1, self.remark.rstrip(")"), unit, _SURE if sure else _weight(self.remark, unit)
        for at in self.reader.others:
            text, words = self.row.cells[at], set(_words(sheet.heads[at]))
            whole = {} if is_blank(text) else _whole_unit(text)
            if words & _MEASURES and whole != {}:
                yield at, text, whole or {}, _SURE
            elif words & _PERIODS and not words & _TERMS and whole != {}:
                yield at, text, whole or {}, _LIKELY
            elif whole and not words & _TERMS:
                yield at, text, whole, _weight(text, whole)
            elif unit := _mentioned(text):
                yield at, text, unit, _MENTIONED
        yield from ((-1, title, unit, _MENTIONED) for title in sheet.titles if (unit := _mentioned(title)))


def _weight(text: str, unit: Unit) -> int:
    """Return how much a cell looks like a price's unit. "8 GPUs" and "server" may describe the item."""
    describes = re.search(r"\b[1-9]|^.$", text) or unit.keys() <= {"/gpu", "/node"}
    return _POSSIBLE if describes and not re.search(r"/|\bper\b", text) else _LIKELY


def _whole_unit(text: str) -> Unit | None:
    with suppress(ValueError):
        return _unit(text)
    return None


def _mentioned(text: str) -> Unit:
    for part in (text, *re.findall(r"(?:/|\bper )\s*\S+", text[:200])):
        with suppress(ValueError):
            return _unit(part, prose=True)
    return {}


def _priced() -> list[Input]:
    return [one for one in catalogue().values() if one.unit.startswith("USD")]


@cache
def _names() -> dict[str, _Item]:
    """Return the items by key. "gpu" and "node" come last, since they are units too."""
    found = {_key(one.name): _Item(one, _unit(one.unit), True) for one in _priced()}
    for one in sorted(_priced(), key=lambda one: one in (USD_PER_GPU_H, NODE_USD)):
        found |= {_key(f"{name} {one.unit}"): _Item(one, _unit(one.unit), True) for name in one.aliases}
        found |= {_key(name): _Item(one, {}, True) for name in one.aliases}
    return found


def _item(text: str) -> _Item | None:
    name = _key(text.partition("(")[0][:200])
    if name in _names():
        return _names()[name]
    plain = _without_description(name)
    if plain in _names():
        return _names()[plain]._replace(is_exact=False, taken_as=plain)
    name, taken_as = plain, plain if plain != name else ""
    for key, item in _names().items():
        before, found, after = f" {name} ".partition(f" {key} ")
        if found and not item.unit and (unit := _whole_unit(f"{before} {after}")):
            whole = item.wanted is NODE_USD and unit.get("/gpu", 1) > 1  # "4-GPU node" prices the node
            return _Item(item.wanted, unit | _unit("node") if whole else unit, False, taken_as)
    return None


def _without_description(name: str) -> str:
    name = _MODEL.sub(lambda model: f"{model[1]} gpu" if model[1] else "", name)
    if re.search(r"\b(?:reserved|committed)\b", name):
        name = _TERM.sub("", name)
    return " ".join(_DESCRIBING.sub("", name).split())


def _words(text: str) -> list[str]:
    return re.findall(r"[^\W_]+", text.lower())


def _key(text: str) -> str:
    """Return a name without its currency, punctuation and manner of spelling."""
    words = _words(quantity.without_currency(text))
    return " ".join(_SPELLINGS.get(word, word) for word in words if word not in _FILLERS)


def _role(head: str) -> str:
    if _GPUS.fullmatch(" ".join(_words(head))):
        return "gpus"
    words = {*_words(head), *(["price"] if currency(head) and not re.search(r"[0-9]", head) else [])}
    role = next((role for role, known in _HEADINGS.items() if words & known), "")
    return "" if role in ("low", "high") and words & _TERMS else role


def _is_header(cells: list[str]) -> bool:
    roles = set(map(_role, cells))
    described = "description" in roles and not any(re.match(r"\W*[0-9]", cell) for cell in cells)
    return "price" in roles and ("item" in roles or described)


def _columns(sheet: Sheet) -> dict[str, int]:
    """Return the column of each role that the sheet has."""
    roles = list(map(_role, sheet.heads))
    if "item" not in roles:
        roles = ["item" if role == "description" else role for role in roles]
    columns = {}
    for role in sorted(set(roles) - {"", "description"}):
        fitting = [at for at, one in enumerate(roles) if one == role]
        fitting = [at for at in fitting if sheet.heads[at].lower() == role] or fitting
        if len(fitting) > 1:
            heads = " and ".join(repr(sheet.heads[at][:40]) for at in fitting[:2])
            raise ConfigError(f"{sheet.path}: {heads} could both be the {role}; call only one {role!r}")
        columns[role] = fitting[0]
    return columns
