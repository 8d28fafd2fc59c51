"""Load the TOML files that people write into structs, naming file, line and key of each mistake.

An unknown key is an error in a struct with `forbid_unknown_fields`, and a warning in any other. A key that
names a unit also takes a quantity such as "1h30m" or "400 kW". A number outside its `msgspec.Meta` bounds is
an error; one that is merely negative or absurd is replaced, with a warning (see `toml_hints`).
"""

import operator
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import time
from functools import cache
from typing import Any, NoReturn, TypeVar

import msgspec
from msgspec import inspect

from gridagent.common import duration, quantity
from gridagent.common.toml_text import Document, Keys, TomlError

__all__ = ["WARNINGS_MAX", "Document", "TomlError", "convert", "did_you_mean", "nearest"]

T = TypeVar("T")

#: Per file; looking for the nearest key is slow.
WARNINGS_MAX = 100

_USABLE = (0, 10**18)
_BOUNDS = {"ge": "at least", "gt": "above", "le": "at most", "lt": "below"}
_TIME_UNITS = ("us", "ms", "s", "h", "d")
#: A word of a key -> the unit of its value.
_UNITS = {"w": "W", "bytes": "B", "gbps": "Gbit/s", "share": "fraction", "usd": "USD/GPU-h"}
#: Keys whose text may be all digits. Not a version: TOML reads 550.10 as 550.1.
_LABELS = {"name", "node", "rack", "racks", "nvlink_domain", "cooling_zone", "serial"}
_WRITTEN = {
    bool: "true or false",
    int: "a whole number",
    float: "a number",
    str: "text in quotes",
    list: "a list",
    dict: "a table",
}


def convert(
    document: Document, kind: type[T], elsewhere: Mapping[str, str] | None = None
) -> tuple[T, list[str]]:
    """Return a file as a `kind`, and the warnings about it. Raises `TomlError`.

    `elsewhere` maps keys that belong in other files to where they belong.
    """
    reader = _Reader(document, _type_info(kind), elsewhere or {})
    return reader.value(document.table, reader.root, ()), reader.warnings


def nearest(word: str, choices: Iterable[str], cutoff: float = 0.7) -> str:
    """Return the choice that `word` most likely means, or "". Case, dashes and underscores do not count."""
    from difflib import get_close_matches

    by_letters, letters = {_letters(choice): choice for choice in choices}, _letters(word[:100])
    if close := get_close_matches(letters, by_letters, 1, cutoff):
        return by_letters[close[0]]
    return ""


def did_you_mean(word: str, choices: Iterable[str]) -> str:
    """Return "; did you mean ...?", or "" if no choice is near."""
    return f"; did you mean {meant!a}?" if (meant := nearest(word, choices)) else ""


class _Reader:
    """Checks and converts one document, from its values upwards."""

    def __init__(self, document: Document, root: inspect.Type, elsewhere: Mapping[str, str]) -> None:
        self.document, self.root, self.elsewhere = document, root, elsewhere
        self.warnings: list[str] = []

    def value(self, given: Any, annotated: inspect.Type, keys: Keys, default: Any = msgspec.NODEFAULT) -> Any:
        kind, extra = _unwrapped(annotated)
        match kind:
            case inspect.StrType():
                return self._text(given, keys, or_list="or_list" in extra)
            case inspect.StructType():
                return self._struct(given, kind, keys)
            case inspect.ListType():
                return self._list(given, kind, keys, or_commas="or_commas" in extra)
            case inspect.DictType():
                items = self._expect(given, dict, keys).items()
                return {name: self.value(item, kind.value_type, (*keys, name)) for name, item in items}
            case inspect.IntType() | inspect.FloatType():
                number = self._number(given, kind, keys)
                return self._usable(number, extra.get("usable", _USABLE), keys, default)
            case inspect.BoolType():
                return self._expect(given, bool, keys)
            case inspect.LiteralType() if given not in kind.values:
                choices = [str(choice) for choice in kind.values]
                advice = did_you_mean(str(given), choices) or f"; choose from {', '.join(choices)}"
                self._fail(keys, f"{_name(keys)} cannot be {str(given)[:60]!a}{advice}")
            case inspect.UnionType(types=(inspect.BoolType(), inspect.LiteralType(values=words))):
                if not isinstance(given, bool) and given not in words:
                    quoted = " or ".join(f'"{word}"' for word in words)
                    self._fail(keys, f"{_name(keys)} must be true, false or {quoted}, not {given!a:.60}")
        return given

    def _struct(self, given: Any, kind: inspect.StructType, keys: Keys) -> Any:
        if isinstance(given, list) and given and isinstance(given[0], dict):
            self._fail(keys, f"there is only one [{_dotted(keys)}]: write it with single brackets")
        fields = {field.encode_name: field for field in kind.fields}
        unknown = [name for name in self._expect(given, dict, keys) if name not in fields]
        for name in unknown[: WARNINGS_MAX - len(self.warnings)]:
            what, advice = self._unknown(name, given[name], kind, keys)
            if kind.forbid_unknown_fields:
                self._fail((*keys, name), f"{what}; {advice}")
            self._warn((*keys, name), f"ignoring {what}; {advice}")
        for name, field in fields.items():
            if field.required and name not in given:
                slip = nearest(name, unknown[:WARNINGS_MAX])
                what = _heading((*keys, name), field.type) or f"key {name!a}"
                instead = f"; is {slip[:60]!a} a misspelling of it?" if slip else ""
                self._fail((*keys, slip), f"missing {what}{_inside(keys)}{instead}")
        values = {
            name: self.value(given[name], field.type, (*keys, name), field.default)
            for name, field in fields.items()
            if name in given
        }
        try:
            return msgspec.convert(values, kind.cls, str_keys=True)
        except msgspec.ValidationError as error:  # from the struct's own checks
            words = re.findall(r"\w+", str(error))
            named = [word for word in words if word in values and not _heading(keys, fields[word].type)]
            self._fail((*keys, *named[:1]), str(error))

    def _list(self, given: Any, kind: inspect.ListType, keys: Keys, *, or_commas: bool) -> list[Any]:
        if or_commas and isinstance(given, str):
            given = [word.strip() for word in given.split(",") if word.strip()]
        if isinstance(given, dict) and (heading := _heading(keys, kind)):
            self._fail(keys, f"there may be several {_dotted(keys)} tables: begin each with {heading}")
        items = enumerate(self._expect(given, list, keys))
        return [self.value(item, kind.item_type, (*keys, at)) for at, item in items]

    def _text(self, given: Any, keys: Keys, *, or_list: bool) -> str:
        if or_list and isinstance(given, list):
            return " ".join(self._text(word, (*keys, at), or_list=False) for at, word in enumerate(given))
        if type(given) is int and _last(keys) in _LABELS:
            return str(given)
        return self._expect(given, str, keys)

    def _number(self, given: Any, kind: inspect.IntType | inspect.FloatType, keys: Keys) -> float:
        whole = isinstance(kind, inspect.IntType)
        if isinstance(given, str | time):  # TOML reads 00:30:00 without quotes as a time of day
            try:
                given = _quantity(str(given), _last(keys), kind)
            except ValueError as error:
                self._fail(keys, f"{_name(keys)}: {error}")
        if whole and isinstance(given, float) and given.is_integer():  # 128e6
            given = int(given)
        number: float = given if type(given) is int else self._expect(given, int if whole else float, keys)
        bounds = [(word, getattr(kind, name), getattr(operator, name)) for name, word in _BOUNDS.items()]
        if not all(bound is None or holds(number, bound) for _, bound, holds in bounds):
            allowed = " and ".join(f"{word} {bound:g}" for word, bound, _ in bounds if bound is not None)
            self._fail(keys, f"{_name(keys)} must be {allowed}, not {number!s:.24}")
        return number

    def _usable(self, number: float, bounds: tuple[float, float], keys: Keys, default: Any) -> Any:
        lowest, highest = bounds
        if lowest <= number <= highest:
            return number
        what = f"{_name(keys)} must be from {lowest:,} to {highest:,}, not {number!s:.24}"
        if number > highest:
            self._warn(keys, f"{what}; using {highest:,}")
            return highest
        if default is msgspec.NODEFAULT:
            self._fail(keys, what)
        self._warn(keys, f"{what}; using the default, {default}")
        return default

    def _expect(self, given: Any, wanted: type[T], keys: Keys) -> T:
        if type(given) is not wanted:  # the value is not shown: it may be a secret
            found = _WRITTEN.get(type(given), "a date or time")
            example = ' like ["a", "b"]' if wanted is list and isinstance(given, str) else ""
            self._fail(keys, f"{_name(keys)} must be {_WRITTEN[wanted]}{example}, not {found}")
        return given

    def _unknown(self, name: str, given: Any, kind: inspect.StructType, keys: Keys) -> tuple[str, str]:
        """Return what is unknown and what to do. The same name elsewhere beats a similar one here."""
        what = f"unknown key {name[:60]!a}{_inside(keys)}"
        here = {key: _heading((*keys, key), member) or ascii(key) for key, member in _members(kind)}
        places: dict[str, str] = {}
        for key, place in _places(self.root, ()):
            places[key] = f"{places[key]} or {place}" if key in places else place
        others = {key: place for key, place in {**self.elsewhere, **places}.items() if key not in here}
        first = given[0] if isinstance(given, list) and given else given
        tables = [key for key in here if here[key].startswith("[") and isinstance(first, dict)]
        for cutoff in (1.0, 0.85, 0.7):
            begun = _begun(name, here) if cutoff < 1 else ""
            if meant := nearest(name, here, cutoff) or nearest(name, tables, 0.8) or begun:
                return what, f"did you mean {here[meant]}?"
            if meant := nearest(name, others, max(cutoff, 0.8)):
                return what, f"{'it' if meant == name else ascii(meant)} belongs {others[meant]}"
        if isinstance(given, dict) and (inner := next((key for key in given if key in places), "")):
            return what, f"its key {inner!a} belongs {places[inner]}"
        return what, f"valid keys: {', '.join(here)}"

    def _warn(self, keys: Keys, text: str) -> None:
        if len(self.warnings) < WARNINGS_MAX:
            self.warnings.append(f"{self.document.where(*keys)}: {text}")

    def _fail(self, keys: Keys, text: str) -> NoReturn:
        raise TomlError(f"{self.document.where(*keys)}: {text}") from None


_type_info: Callable[[Any], inspect.Type] = cache(inspect.type_info)


def _last(keys: Keys) -> str:
    return next((key for key in reversed(keys) if isinstance(key, str)), "")


def _quantity(text: str, key: str, kind: inspect.IntType | inspect.FloatType) -> float:
    """Read a number in quotes, in the unit that its key names. Raises `ValueError`."""
    words, whole = key.split("_"), isinstance(kind, inspect.IntType)
    if words[-1] in _TIME_UNITS and "per" not in words and not whole:
        return float(duration.parse_s(text, words[-1]) / duration.UNITS_S[words[-1]])
    unit = next((_UNITS[word] for word in words if word in _UNITS), "")
    return quantity.read(text, "fraction" if 1 in (kind.le, kind.lt) else unit, mark="." if whole else "")


def _unwrapped(kind: inspect.Type) -> tuple[inspect.Type, dict[str, Any]]:
    """Return a type without its annotation and without `| None`, which TOML cannot express."""
    if isinstance(kind, inspect.Metadata):
        return _unwrapped(kind.type)[0], kind.extra or {}
    if isinstance(kind, inspect.UnionType):
        real = [one for one in kind.types if not isinstance(one, inspect.NoneType)]
        if len(real) == 1:
            return _unwrapped(real[0])
    return kind, {}


def _members(kind: inspect.Type) -> Iterator[tuple[str, inspect.Type]]:
    if isinstance(kind, inspect.StructType):
        yield from ((field.encode_name, field.type) for field in kind.fields)


def _element(kind: inspect.Type) -> inspect.Type:
    """Return the type of a list's or dict's elements, or else the type itself."""
    if isinstance(kind, inspect.ListType):
        return _unwrapped(kind.item_type)[0]
    return _unwrapped(kind.value_type)[0] if isinstance(kind, inspect.DictType) else kind


def _heading(keys: Keys, annotated: inspect.Type) -> str:
    """Return how a table begins in the file, or "" if the type is not a table."""
    kind = _unwrapped(annotated)[0]
    if not isinstance(_element(kind), inspect.StructType):
        return ""
    if isinstance(kind, inspect.ListType):
        return f"[[{_dotted(keys)}]]"
    return f"[{_dotted(keys)}{'.N' if isinstance(kind, inspect.DictType) else ''}]"


def _places(annotated: inspect.Type, keys: Keys) -> Iterator[tuple[str, str]]:
    """Yield every key of a file with the place where it belongs."""
    place = f"under {_heading(keys, annotated)}" if keys else "at the top of the file, before any [table]"
    for name, kind in _members(_element(_unwrapped(annotated)[0])):
        heading = _heading((*keys, name), kind)
        yield name, f"in a table that begins with {heading}" if heading else place
        yield from _places(kind, (*keys, name))


def _begun(name: str, valid: Iterable[str]) -> str:
    """Return the only key that `name` is the beginning of, such as a key without its unit."""
    found = [key for key in valid if key.startswith(f"{name.lower().replace('-', '_')}_")]
    return found[0] if len(found) == 1 else ""


def _name(keys: Keys) -> str:
    if len(keys) > 1 and isinstance(keys[-1], int):
        return f"each item of {_name(keys[:-1])}"
    return f"{_dotted(keys[-1:])}{_inside(keys[:-1])}"


def _inside(keys: Keys) -> str:
    if not keys:
        return ""
    return f" in [[{_dotted(keys)}]]" if isinstance(keys[-1], int) else f" in [{_dotted(keys)}]"


def _dotted(keys: Keys) -> str:
    return ".".join(ascii(key[:60])[1:-1] for key in keys if isinstance(key, str))


def _letters(word: str) -> str:
    return "".join(filter(str.isalnum, word.lower()))
