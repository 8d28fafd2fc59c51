"""The filter grammar, shared by `--where` on the command line and `/` in the console.

    risk>60 & rack~=r1            state=ready | !(verdict=faulty)            job~="llm.*" and step_s>=500ms

An expression compares columns with `= != > >= < <=`, `~=` (case-insensitive regex search) and `!~`. `!` binds
tightest, then `&`, then `|`; `not`, `and`, `or` are synonyms. Name a column by its title; the unit suffix is
optional (`opened` means `opened_unix_s`). A value is a word or a quoted string; double a quote to escape it.
A quoted value is always text. Text must match exactly. Booleans are `yes` and `no`.

* `> >= < <=` compare numbers, never text. `k M G T` are multipliers. `%` gives a fraction, or a percentage
  for a `_pct` column. `500ms`, `1h30m` and `00:30:00` are durations, converted to the column's unit.
* A `_unix_s` column is a timestamp. A duration is compared with its age: `opened>2h` means older than two
  hours. A date (`2026-11-30`, `2026-11-30T12:00+01:00`; UTC by default) is compared with the timestamp
  itself: `opened>=2026-11-30` means on or after that date.
* A column of nodes, racks or switches can be compared with a hostlist: `node=gpu[001-004],login1`.
* A list matches if any of its elements does: `nodes=n1`.
* An unknown value (missing, empty text, an empty list, a timestamp of 0) matches `= none` and no other
  positive comparison. It therefore matches the negations `!=`, `!~` and `!`: `!(risk>60)` includes nodes
  without a risk, and `risk<=60` does not.

A filter without a comparison searches the row's text. `llm-.*` is a case-insensitive regex; `~lm7` is a fuzzy
match, for a word that has these letters in order; a leading `!` negates either. A filter is an expression if
it starts like a comparison or compares a known column anywhere: write `risk\\>60` to search for that text.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from gridctl.errors import UsageError
from gridctl.model.cluster.hostlist import NAMES_MAX
from gridctl.model.filter.terms import (
    HOSTLIST_COLUMNS,
    OPERATORS,
    OPPOSITE,
    ORDERS,
    UNITS,
    WORDS,
    And,
    Compare,
    Fuzzy,
    Not,
    Operand,
    Or,
    Text,
    Tree,
    Value,
    is_timestamp,
    name,
    pattern,
)

TEXT_MAX = 2000
DEPTH_MAX = 32

Row = Mapping[str, object]
Test = Callable[[Row, str, float], bool]

_QUOTED = r""""(?:[^"]|"")*"|'(?:[^']|'')*'"""
_OPERATOR = r"!=|!~|~=|>=|<=|=|>|<"
_TOKEN = re.compile(
    rf"""\s*(?:(?P<operator>{_OPERATOR})|(?P<mark>[&|()!])|(?P<quoted>{_QUOTED})|(?P<word>[^\s&|()!"'=<>~]+))"""
)
_COMPARISON = re.compile(
    rf"""(?:(?P<first>^(?:[\s(!]|\bnot\b)*)|(?:[&|(!]|\b(?:and|or|not)\b)\s*)(?P<name>{_QUOTED}|(?![0-9])\w[\w-]*)\s*(?:{_OPERATOR})""",
    re.IGNORECASE,
)
BOOLEANS = {"true": "yes", "false": "no"}


class WhereError(UsageError):
    """An invalid filter. `at` is the 0-based offset in its text; the message counts from 1."""

    def __init__(self, at: int, what: str) -> None:
        super().__init__(f"filter, character {at + 1}: {what}")
        self.at = at


@dataclass(frozen=True)
class Where:
    """A parsed filter. `tree` is None for the empty filter, which matches all; `str` formats it again."""

    tree: Tree | None
    _test: Test = field(compare=False, repr=False)

    def matches(self, row: Row, text: str, now_unix_s: float) -> bool:
        """Return whether the row matches. `text` is the row as displayed; ages are as of `now_unix_s`."""
        return self._test(row, text, now_unix_s)

    @property
    def columns(self) -> frozenset[str]:
        """Return the columns that the filter compares; a row needs no others."""
        return frozenset() if self.tree is None else _compared(self.tree)

    @property
    def reads_text(self) -> bool:
        """Return whether `matches` uses its `text` argument."""
        tree = self.tree.part if isinstance(self.tree, Not) else self.tree
        return isinstance(tree, Text | Fuzzy)

    def __str__(self) -> str:
        return "" if self.tree is None else str(self.tree)


def parse(text: str, columns: Iterable[str]) -> Where:
    """Parse a filter over the columns with these titles. Raises `WhereError`."""
    known = tuple(columns)
    if len(text) > TEXT_MAX:
        raise WhereError(TEXT_MAX, f"it is longer than {TEXT_MAX} characters")
    if not text.strip():
        return Where(None, lambda row, row_text, now: True)
    tree = _Parser(text, known).parse_all() if _is_expression(text, known) else _text_filter(text)
    return Where(tree, compiled(tree))


def _compared(tree: Tree) -> frozenset[str]:
    match tree:
        case Compare():
            return frozenset((tree.column,))
        case Not(part):
            return _compared(part)
        case And(parts) | Or(parts):
            return frozenset().union(*map(_compared, parts))
        case _:
            return frozenset()


def compiled(tree: Tree) -> Test:
    """Compile the tree into a row predicate. Raises `ValueError` for an invalid comparison."""
    match tree:
        case Compare():
            return _comparison(tree)
        case Not(part):
            inner = compiled(part)
            return lambda row, text, now: not inner(row, text, now)
        case And(parts):
            tests = [compiled(part) for part in parts]
            return lambda row, text, now: all(test(row, text, now) for test in tests)
        case Or(parts):
            tests = [compiled(part) for part in parts]
            return lambda row, text, now: any(test(row, text, now) for test in tests)
        case Text(regex):
            return _text_test(regex)
        case Fuzzy(letters):
            wanted = letters.casefold().split()
            return lambda row, text, now: _fuzzy_match(wanted, text.casefold().split())


def _text_test(regex: str) -> Test:
    search, word = pattern(regex), regex.lower()
    if re.fullmatch(r"[A-Za-z0-9_/:-]+", regex):  # the common case; a regex search is ten times slower
        return lambda row, text, now: word in text.lower() if text.isascii() else search(text)
    return lambda row, text, now: search(text)


def complete(text: str, columns: Iterable[str]) -> list[str]:
    """Return completions of `text`: with a column name, an operator, or `&` or `|`."""
    known = tuple(columns)
    if match := re.search(r"(?:^|[&|(!]|\b(?:and|or|not)\s)\s*([\w-]*)$", text, re.IGNORECASE):
        begun = match[1].casefold()
        head = text[: match.start(1)]
        names = [f"{head}{name(c)}" for c in known if c != match[1] and c.casefold().startswith(begun)]
        return [*(f"{text}{word}" for word in OPERATORS if match[1] in known), *names]
    if text.endswith(" "):
        try:
            done = parse(text, known).tree
        except WhereError:
            return []
        return [] if isinstance(done, Text | Fuzzy) else [f"{text}& ", f"{text}| "]
    return []


def _unquoted(token: str) -> str:
    return token[1:-1].replace(token[0] * 2, token[0])


def _comparison(compare: Compare) -> Test:
    column, wanted = compare.column, compare.operand()
    matches = _element(wanted, compare, is_timestamp(column))
    negated = compare.operator in OPPOSITE

    def test(row: Row, text: str, now_unix_s: float) -> bool:
        value = row.get(column)
        if not isinstance(value, (list, tuple)):
            return matches(value, now_unix_s) is not negated
        return any(matches(each, now_unix_s) for each in value or (None,)) is not negated

    return test


def _element(wanted: Operand, compare: Compare, is_time: bool) -> Callable[[object, float], bool]:
    """Return the comparison for a single value that is not a list."""

    def unknown(value: object) -> bool:
        return value is None or value == "" or value == {} or (is_time and value == 0)

    number = wanted.number
    if wanted.kind == "none":
        return lambda value, now: unknown(value)
    if wanted.kind == "regex":
        search = pattern(wanted.text)
        return lambda value, now: not unknown(value) and search(as_text(value))
    if wanted.kind == "text":
        word = wanted.text
        boolean_text = word if compare.value.quoted else BOOLEANS.get(word.lower(), word)

        def equal(value: object, now: float) -> bool:
            if unknown(value) or isinstance(value, bool):
                return isinstance(value, bool) and as_text(value) == boolean_text
            if (text := as_text(value)) == word or text in wanted.names:
                return True
            return isinstance(value, int | float) and value == number

        return equal
    ordered = ORDERS[compare.operator]
    assert number is not None, "an order is one of numbers"

    def order(value: object, now: float) -> bool:
        if isinstance(value, bool) or not isinstance(value, int | float) or unknown(value):
            return False
        return ordered(now - number, value) if wanted.kind == "age" else ordered(value, number)

    return order


def as_text(value: object) -> str:
    """Return a value in the form that text comparisons use."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value)


def _fuzzy_match(wanted: Sequence[str], words: Sequence[str]) -> bool:
    return all(any(_in_order(letters, word) for word in words) for letters in wanted)


def _in_order(letters: str, word: str) -> bool:
    rest = iter(word)
    return all(letter in rest for letter in letters)


def _is_expression(text: str, columns: Sequence[str]) -> bool:
    for match in _COMPARISON.finditer(text):
        token = match["name"]
        title = _unquoted(token) if token[0] in "\"'" else token
        if match["first"] is not None or _candidates(title, columns):
            return True
    return False


def _candidates(column_name: str, columns: Sequence[str]) -> list[str]:
    """Return the columns that a name may mean: by title, else by title without its unit suffix."""
    if column_name in columns:
        return [column_name]
    plain = column_name.casefold().replace("-", "_")
    titles = {column: column.casefold().replace(" ", "_").replace("-", "_") for column in columns}
    same = [column for column, title in titles.items() if title == plain]
    return same or [
        column
        for column, title in titles.items()
        if title.startswith(f"{plain}_") and title[len(plain) + 1 :] in UNITS
    ]


def _text_filter(text: str) -> Tree:
    rest = text.strip()
    inverse = False
    while rest.startswith("!"):
        inverse, rest = not inverse, rest[1:].lstrip()
    at = len(text.rstrip()) - len(rest)
    found: Tree = Text(rest)
    if rest.startswith("~"):
        found = Fuzzy(rest[1:].strip())
    if rest in ("", "~"):
        raise WhereError(at, "expected text to search for")
    if isinstance(found, Text):
        try:
            pattern(rest)
        except ValueError as error:
            raise WhereError(at, str(error)) from None
    return Not(found) if inverse else found


class _Parser:
    """Recursive descent over the tokens of an expression."""

    def __init__(self, text: str, columns: Sequence[str]) -> None:
        self.columns = columns
        self.tokens: list[tuple[str, str, int]] = []
        at, end = 0, len(text.rstrip())
        while at < end:
            match = _TOKEN.match(text, at)
            if match is None:
                start = at + len(text[at:]) - len(text[at:].lstrip())
                raise WhereError(start, _unexpected_message(text[start]))
            kind = match.lastgroup or ""
            self.tokens.append((kind, match[kind], match.start(kind)))
            at = match.end()
        self.end = end
        self.position = 0
        self.named = 0  #: nodes in the hostlists so far

    def parse_all(self) -> Tree:
        tree = self.parse_or(0)
        if self.position < len(self.tokens):
            _, text, at = self.tokens[self.position]
            raise WhereError(at, f"unexpected {text!a}: join comparisons with & or |, and put text in quotes")
        return tree

    def parse_or(self, depth: int) -> Tree:
        parts = [self.parse_and(depth)]
        while self.accept("|"):
            parts.append(self.parse_and(depth))
        return parts[0] if len(parts) == 1 else Or(tuple(parts))

    def parse_and(self, depth: int) -> Tree:
        parts = [self.parse_unary(depth)]
        while self.accept("&"):
            parts.append(self.parse_unary(depth))
        return parts[0] if len(parts) == 1 else And(tuple(parts))

    def parse_unary(self, depth: int) -> Tree:
        if depth > DEPTH_MAX:
            raise WhereError(self.at(), f"brackets and ! are nested more than {DEPTH_MAX} deep")
        if self.accept("!"):
            return Not(self.parse_unary(depth + 1))
        if self.accept("("):
            tree = self.parse_or(depth + 1)
            if not self.accept(")"):
                raise WhereError(self.at(), "a bracket is not closed")
            return tree
        return self.comparison()

    def comparison(self) -> Tree:
        column = self.column()
        kind, text, _ = self.peek()
        if kind != "operator":
            raise WhereError(self.at(), f"expected an operator after {column}: {' '.join(OPERATORS)}")
        self.position += 1
        kind, value, at = self.peek()
        if kind not in ("word", "quoted"):
            raise WhereError(at, f"expected a value after {text}: a word, a number, or text in quotes")
        self.position += 1
        quoted = kind == "quoted"
        while column in HOSTLIST_COLUMNS and value.endswith(",") and self.peek()[0] == "word":
            value += self.peek()[1]
            self.position += 1
        found = Compare(column, text, Value(_unquoted(value) if quoted else value, quoted))
        try:
            self.named += len(found.operand().names)
            if self.named > NAMES_MAX:
                raise ValueError(f"the hostlists of a filter may have at most {NAMES_MAX} nodes")
        except ValueError as error:
            raise WhereError(at, str(error)) from None
        return found

    def column(self) -> str:
        kind, text, at = self.peek()
        if kind not in ("word", "quoted"):
            raise WhereError(at, "expected a comparison such as state=ready; put a regex like a|b in quotes")
        self.position += 1
        title = _unquoted(text) if kind == "quoted" else text
        found = _candidates(title, self.columns)
        if len(found) == 1:
            return found[0]
        if found:
            raise WhereError(at, f"{title!a} is ambiguous: use {' or '.join(found)}")
        if self.peek()[0] != "operator":
            raise WhereError(
                at, f"{title!a} is not a comparison; quote a value that contains spaces or any of &|()"
            )
        raise WhereError(at, f"unknown column {title!a}; columns: {', '.join(self.columns)}")

    def accept(self, mark: str) -> bool:
        kind, text, _ = self.peek()
        word = WORDS.get(text.lower()) if kind == "word" else text
        found = kind in ("mark", "word") and word == mark
        self.position += found
        return found

    def peek(self) -> tuple[str, str, int]:
        return self.tokens[self.position] if self.position < len(self.tokens) else ("", "", self.end)

    def at(self) -> int:
        return self.peek()[2]


def _unexpected_message(character: str) -> str:
    if character in "\"'":
        return f"the quote {character} is not closed"
    return f"unexpected {character!a}: put text that contains it in quotes"
