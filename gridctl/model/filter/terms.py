"""The syntax tree of a filter: comparisons, boolean operators, and the meaning of values."""

import operator
import re
import warnings
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from fractions import Fraction
from typing import Literal

import msgspec

from gridagent.common import duration
from gridctl.model.cluster import hostlist

REGEX_MAX = 200

#: Ordering operators, and operators that negate another.
ORDERS: Mapping[str, Callable[[float, float], bool]] = {
    ">=": operator.ge,
    "<=": operator.le,
    ">": operator.gt,
    "<": operator.lt,
}
OPPOSITE = {"!=": "=", "!~": "~="}
OPERATORS = ("=", "!=", "~=", "!~", *ORDERS)

WORDS = {"and": "&", "or": "|", "not": "!"}

_COUNTS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12}
_NUMBER = re.compile(
    r"([+-]?(?:[0-9]{1,24}(?:\.[0-9]{1,24})?|\.[0-9]{1,24})(?:e[+-]?[0-9]{1,2})?)(ms|[smhdwkMGT%]?)"
)
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}(?:T[0-9:.+-]+Z?)?")
#: The unit of time in a column's name.
_UNIT = re.compile(r"_(unix_s|ms|s|m|h|d)(?:_|$)")
#: Units at the end of a column's name, which an expression may leave out.
UNITS = frozenset("unix_s ms s m h d bytes mib pct c w".split())
#: Columns that `=` and `!=` also compare with a hostlist.
HOSTLIST_COLUMNS = frozenset("name node nodes peer rack racks switch switches".split())
_BARE_NAME = re.compile(r"(?![0-9])\w[\w-]*")


class Operand(msgspec.Struct, frozen=True):
    """The operand of a comparison. `number` is in the column's unit, or in seconds for an age."""

    kind: Literal["none", "text", "regex", "number", "age"]
    text: str = ""
    number: int | float | None = None  #: for a text: its numeric value, if it has one
    names: frozenset[str] = frozenset()  #: for a text that is a hostlist: what it names


class Value(msgspec.Struct, frozen=True):
    """A value as it was written, without its quotes."""

    text: str
    quoted: bool = False

    def __str__(self) -> str:
        return _in_quotes(self.text) if self.quoted else self.text


class Compare(msgspec.Struct, frozen=True):
    """A comparison of a column with a value."""

    column: str
    operator: str
    value: Value

    def __str__(self) -> str:
        return f"{name(self.column)}{self.operator}{self.value}"

    def operand(self) -> Operand:
        """Interpret the value for this column. Raises `ValueError`, with the reason, if it is invalid."""
        text = self.value.text
        if self.operator in ("~=", "!~"):
            pattern(text)
            return Operand("regex", text)
        number = None if self.value.quoted else _number(self.column, text)
        if self.operator in ORDERS:
            return number or _reject_ordering(self, text)
        if not self.value.quoted and text.lower() == "none":
            return Operand("none")
        if is_timestamp(self.column) and (_DATE.fullmatch(text) or (number and number.kind == "age")):
            raise ValueError(f"{self.column} is a timestamp: compare it with > or <, not {self.operator}")
        return Operand("text", text, number.number if number else None, self._names())

    def _names(self) -> frozenset[str]:
        if self.column not in HOSTLIST_COLUMNS or not re.search(r"[\[,]", self.value.text):
            return frozenset()
        try:
            return frozenset(hostlist.expand(self.value.text))
        except ValueError as error:
            if self.value.quoted and not isinstance(error, hostlist.TooLarge):
                return frozenset()
            raise


class Not(msgspec.Struct, frozen=True):
    """Matches if its part does not."""

    part: "Tree"

    def __str__(self) -> str:
        return f"!{_part(self.part)}"


class And(msgspec.Struct, frozen=True):
    """Matches if all parts do."""

    parts: "tuple[Tree, ...]"

    def __str__(self) -> str:
        return " & ".join(map(_part, self.parts))


class Or(msgspec.Struct, frozen=True):
    """Matches if any part does."""

    parts: "tuple[Tree, ...]"

    def __str__(self) -> str:
        return " | ".join(map(_part, self.parts))


class Text(msgspec.Struct, frozen=True):
    """A regex to search for in the text of a row."""

    regex: str

    def __str__(self) -> str:
        return self.regex


class Fuzzy(msgspec.Struct, frozen=True):
    """Matches if, for each word of `letters`, some word of the row's text has its letters in order."""

    letters: str

    def __str__(self) -> str:
        return f"~{self.letters}"


Tree = Compare | Not | And | Or | Text | Fuzzy


def name(column: str) -> str:
    """Return the column's name as written in an expression, quoted if necessary."""
    plain = _BARE_NAME.fullmatch(column) and column.lower() not in WORDS
    return column if plain else _in_quotes(column)


def pattern(regex: str) -> Callable[[str], bool]:
    """Return a predicate that searches a text for the regex. Raises `ValueError` if the regex is invalid.

    RE2 does the search, because `re` can backtrack for years on one row. `re` is used for its better error
    messages.
    """
    import re2

    options = re2.Options()
    options.case_sensitive, options.log_errors, options.never_capture = False, False, True
    if len(regex) > REGEX_MAX:
        raise ValueError(f"the regex is longer than {REGEX_MAX} characters")
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # FutureWarning about nested sets; here `[` is one character
            re.compile(regex)
        search = re2.compile(regex.encode(errors="replace"), options).search
    except re2.error:
        raise ValueError("invalid RE2 regex: lookarounds and backreferences are not supported") from None
    except re.error as error:
        where = "" if error.pos is None else f" at its character {error.pos + 1}"
        raise ValueError(f"invalid regex{where}: {error.msg}; escape special characters with \\") from None
    except (OverflowError, RecursionError) as error:
        raise ValueError(f"invalid regex: {error}") from None
    return lambda text: search(text.encode(errors="replace")) is not None


def is_timestamp(column: str) -> bool:
    """Return whether the column holds Unix timestamps."""
    return column.endswith("_unix_s")


def _in_quotes(text: str) -> str:
    return '"{}"'.format(text.replace('"', '""'))


def _part(tree: Tree) -> str:
    return f"({tree})" if isinstance(tree, And | Or) else str(tree)


def _number(column: str, text: str) -> Operand | None:
    """Parse the text as a number for this column; return None if it is not one."""
    if is_timestamp(column) and _DATE.fullmatch(text):
        try:
            timestamp = datetime.fromisoformat(text)
            return Operand(
                "number", text, (timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)).timestamp()
            )
        except (ValueError, OverflowError):
            return None
    if (match := _NUMBER.fullmatch(text)) and match[2] == "%":
        return Operand("number", text, _plain(Fraction(match[1]) / (1 if column.endswith("_pct") else 100)))
    if match and match[2] in _COUNTS:
        return Operand("number", text, _plain(Fraction(match[1]) * _COUNTS[match[2]]))
    if (own := _UNIT.search(column)) is None or (span_s := _duration_s(text)) is None:
        return None
    if own[1] == "unix_s":
        return Operand("age", text, _plain(span_s))
    return Operand("number", text, _plain(span_s / duration.UNITS_S[own[1]]))


def _duration_s(text: str) -> Fraction | None:
    if match := _NUMBER.fullmatch(text):  # may have a sign or an exponent
        return Fraction(match[1]) * duration.UNITS_S[match[2]] if match[2] in duration.UNITS_S else None
    try:
        return duration.parse_s(text)
    except ValueError:
        return None


def _plain(number: Fraction) -> int | float:
    return number.numerator if number.denominator == 1 else float(number)


def _reject_ordering(compare: Compare, text: str) -> Operand:
    if _duration_s(text) is not None and not compare.value.quoted:
        raise ValueError(f"{text} is a duration, but {compare.column} has no time unit in its name")
    raise ValueError(
        f"invalid value {text!a} for {compare.column}: {compare.operator} compares numbers, durations and,"
        " for timestamps, dates; compare text with = or ~="
    )
