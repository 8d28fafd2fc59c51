"""The text of a TOML file that a person wrote: its limits and syntax, and the line of each key."""

import errno
import json
import os
import re
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from typing import Any

from gridagent.errors import ConfigError

#: Room for a fleet.toml with 60,000 nodes.
FILE_BYTES_MAX = 8 << 20
LINES_MAX = 500_000
#: Of arrays and inline tables within each other, and of the parts of a dotted key.
DEPTH_MAX = 32
#: Keys, values and tables, counted by the marks before them. The parser needs up to 1 kB for each.
ITEMS_MAX = 400_000
#: Of a key or number; strings may be longer.
WORD_CHARS_MAX = 1000

#: Where a value is: the names of tables and keys, and positions in arrays.
Keys = tuple[str | int, ...]

# The limits are checked before tomllib runs, which has none, on the text without strings and comments.
# A string that is not closed runs to the end of its line or of the text, so that nothing is scanned twice.
_STRING_OR_COMMENT = re.compile(
    r'"""(?:[^"\\]+|\\.?|"(?!""))*+"{0,5}'
    r"|'''(?:[^']+|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]+|\\[^\n]?)*+"?'
    r"|'[^'\n]*'?"
    r"|#[^\n]*",
    re.DOTALL,
)
_LONG_KEY = re.compile(rf"\.(?:[^.=,\n]*\.){{{DEPTH_MAX - 1}}}")
_LONG_WORD = re.compile(rf"(?<![\w-])[\w-]{{{WORD_CHARS_MAX + 1}}}")
#: The last line of a value of several lines ends in a bracket or a quote.
_CLOSING = re.compile(r"""[\]}'"]\s*(#|$)""")
#: Of text that is parsed again because a value goes on; it bounds the time to find the lines of keys.
_REPARSED_CHARS_MAX = FILE_BYTES_MAX // 4
#: What a line with a syntax error looks like -> the advice. The line is not quoted: it may hold a secret.
_ADVICE = {
    r"\x00": "save the file as UTF-8",
    r"[\u2018\u2019\u201c\u201d\u201e]": 'replace typographic quotes with straight ones (")',
    r"[\u00a0\u2000-\u200b\u202f\ufeff]": "the line has a no-break or invisible space: retype it",
    r"^\s*```": "remove the ``` lines that were pasted with the example",
    r"^\s*(;|//)": "comments begin with #",
    r"^\s*[\w-]+\s*:": "write key = value, not key: value",
    r"=\s*(?!true|false)(?i:true|false|yes|no|on|off)\s*(#|$)": "write true or false, in lower case",
    r"=\s*[0-9]+,[0-9]+\s*(#|$)": "write a number with a decimal point and without commas",
    r"=\s*(?!true\b|false\b|[0-9._+-]+\s*(#|$))[^\s\"'\[{#]": "put text and durations in quotes",
    r'"[^"]*\\': "for a backslash, put the text in single quotes",
}


class TomlError(ConfigError):
    """A TOML file cannot be used. The message names the file and, if known, the line."""


def _decode_unicode(content: bytes) -> str:
    """Decode UTF-8, -16 or -32. A spare in a container reads agent.toml, and has no library for more."""
    return content.decode(json.detect_encoding(content))


class Document:
    """A parsed file. Raises `TomlError`; `FileNotFoundError` is left to the caller."""

    def __init__(
        self, path: Path, text: str | None = None, decode: Callable[[bytes], str] = _decode_unicode
    ) -> None:
        """Read the file at `path` with `decode`, or take `text` as its content."""
        self.path = path
        self.text = _read(path, decode) if text is None else text
        try:
            self.table = _parsed(self.text)  #: not to be changed: documents with the same text share it
        except tomllib.TOMLDecodeError as error:
            raise TomlError(f"{path}: cannot read it: {error}{self._advice(str(error))}") from None
        except ValueError as error:
            raise TomlError(f"{path}: {error}") from None

    def where(self, *keys: str | int) -> str:
        """Return "FILE, line N" for a key, else for the closest table around it, else "FILE"."""
        lines = _lines(self.text)
        while keys and keys not in lines:
            keys = keys[:-1]
        return f"{self.path}, line {lines[keys]}" if keys else str(self.path)

    def with_line(self, keys: Keys, line: str) -> str:
        """Return the text with the line of a key or heading replaced, or removed if `line` is empty."""
        if (number := _lines(self.text).get(keys)) is None:
            raise TomlError(f"{self.where(*keys)}: cannot change {keys[-1]}: write it on a line of its own")
        lines = self.text.split("\n")
        lines[number - 1 : number] = [line] if line else []
        return "\n".join(lines)

    def _advice(self, error: str) -> str:
        if "overwrite" in error or "twice" in error:
            return "; a key or [table] may appear only once, but a [[table]] many times"
        found = re.search(r"at line ([0-9]+)", error)
        line = self.text.split("\n")[int(found[1]) - 1 if found else -1][:WORD_CHARS_MAX]
        return next((f"; {advice}" for looks, advice in _ADVICE.items() if re.search(looks, line)), "")


@lru_cache(maxsize=2)
def _lines(text: str) -> dict[Keys, int]:
    """Return the line on which each key first appears. tomllib keeps no positions."""
    lines: dict[Keys, int] = {}
    counts: Counter[Keys] = Counter()
    table: Keys = ()
    for number, first_line, parsed in _statements(text):
        names, value = _unnested(parsed)
        if first_line.lstrip().startswith("["):
            table = ()
            for depth, name in enumerate(names, 1):
                table += (name,)
                if depth == len(names) and isinstance(value, list):
                    counts[table] += 1
                if counts[table]:
                    table += (counts[table] - 1,)
            keys = table
        else:
            keys = table + names
        for depth in range(1, len(keys) + 1):
            lines.setdefault(keys[:depth], number)
    return lines


@lru_cache(maxsize=4)  # a command checks the home's files and then loads them
def _parsed(text: str) -> dict[str, Any]:
    """Parse a text that is within the limits. Raises `ValueError`."""
    if text.count("\n") > LINES_MAX:
        raise ValueError(f"more than {LINES_MAX:,} lines")
    bare, strings = _STRING_OR_COMMENT.subn("", text, ITEMS_MAX + LINES_MAX)
    if strings == ITEMS_MAX + LINES_MAX or sum(map(bare.count, "[{.=,")) > ITEMS_MAX:
        raise ValueError(f"more than {ITEMS_MAX:,} keys, values and tables")
    if _LONG_WORD.search(bare):
        raise ValueError(f"a key or number is longer than {WORD_CHARS_MAX:,} characters")
    steps = (1 if bracket in "[{" else -1 for bracket in re.findall(r"[\[\]{}]", bare))
    if max(accumulate(steps), default=0) > DEPTH_MAX or _LONG_KEY.search(bare):
        raise ValueError(f"tables or arrays are nested more than {DEPTH_MAX} deep")
    return tomllib.loads(text)


def _read(path: Path, decode: Callable[[bytes], str]) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except (FileNotFoundError, NotADirectoryError):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(path)) from None
    except OSError as error:
        raise TomlError(f"{path}: cannot read it: {error.strerror or error}") from error
    if len(content) > FILE_BYTES_MAX:
        raise TomlError(f"{path}: larger than {FILE_BYTES_MAX >> 20} MiB; is it the right file?")
    try:
        text = decode(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise TomlError(f"{path}, line {line}: cannot read it as Unicode: save the file as UTF-8") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def _statements(text: str) -> Iterator[tuple[int, str, dict[str, Any]]]:
    """Yield the line number, first line and content of each heading and assignment of a valid text.

    A statement is the fewest lines that tomllib accepts by themselves.
    """
    lines = text.split("\n")
    start = reparsed_chars = 0
    for end, line in enumerate(lines):
        if end > start and not _CLOSING.search(line):
            continue
        statement = "\n".join(lines[start : end + 1]) + "\n"
        try:
            parsed = tomllib.loads(statement)
        except tomllib.TOMLDecodeError:
            reparsed_chars += len(statement)
            if reparsed_chars > _REPARSED_CHARS_MAX:
                return
            continue
        if parsed:
            yield start + 1, lines[start], parsed
        start = end + 1


def _unnested(value: Any) -> tuple[Keys, Any]:
    """Return the parts of a statement's dotted key, and its value."""
    names: Keys = ()
    while isinstance(value, dict) and len(value) == 1:
        ((name, value),) = value.items()
        names += (name,)
    return names, value
