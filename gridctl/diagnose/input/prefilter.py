"""Find the log lines that can matter by their forms, of which a log has few.

A log repeats the same messages with different numbers. The form of a line is the line without digits, without
the letters a to f (so that hexadecimal names vanish) and without non-ASCII characters. If a line contains a
word, its form contains the word's form. So a form that no test matches is cached and its lines are skipped,
which is all the work done for most lines of a large log.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import compress

import re2

from gridagent.common.signals.lines import LINE_CHARS_MAX

_Search = Callable[[str], object]
#: A regular expression, or a function, that finds what a reader seeks in forms, each between two newlines.
Test = str | _Search

_NOT_IN_RE2 = re.compile(r"\(\?[<=!>]|(?<!\\)[*+?}]\+")  # lookaround, possessive repeats
_LEFT_OUT = bytes((*range(ord("0"), ord("9") + 1), *range(ord("a"), ord("f") + 1), *range(128, 256)))
_LONG_PIECE_CHARS = 1 << 20
_KNOWN_CHARS_MAX = 8 << 20
#: What a cached form costs besides its characters.
_FORM_COST_CHARS = 100


def form_of(text: str) -> str:
    """Return the form of a line, or the forms of many."""
    return text.encode("utf-8", "surrogatepass").translate(None, _LEFT_OUT).decode("ascii")


def containing(word: str) -> Test:
    """Return a test for the forms of lines that contain `word`; a newline in it matches a line boundary."""
    return re.escape(form_of(word))


def like(pattern: str) -> Test:
    """Return a test for the forms that match `pattern`, which describes forms, not lines."""
    return pattern


class Sieve:
    """Find the lines that may match a test. Each reader has its own tests."""

    def __init__(self, *readers: Iterable[Test]) -> None:
        self._readers = [_combined(tuple(tests)) for tests in readers]
        self._known: set[str] = set()  #: forms that were tested
        self._matched: list[set[str]] = [set() for _ in readers]
        self._known_chars = 0

    def numbers(self, piece: str) -> tuple[list[Sequence[int]], list[int]]:
        """Return the indexes of each reader's lines in a piece, and of the first line of each new form.

        Once the cache is full, a form that is not in it is new in every piece.
        """
        forms = form_of(piece).split("\n")
        if len(piece) > _LONG_PIECE_CHARS:  # readers see only the beginning of a line
            forms = [form[:LINE_CHARS_MAX] for form in forms]
        present = set(forms)
        new = present - self._known
        found = [
            matched & present | (_matching_forms(tests, new) if new else set())
            for tests, matched in zip(self._readers, self._matched, strict=True)
        ]
        if new and self._known_chars < _KNOWN_CHARS_MAX:
            self._known |= new
            self._known_chars += sum(map(len, new)) + _FORM_COST_CHARS * len(new)
            for matched, more in zip(self._matched, found, strict=True):
                matched |= more
        firsts = dict(zip(reversed(forms), range(len(forms) - 1, -1, -1), strict=True)) if new else {}
        numbers = range(len(forms))
        return [
            list(compress(numbers, map(matched.__contains__, forms))) if matched else () for matched in found
        ], sorted(firsts[form] for form in new)


@lru_cache(maxsize=8)
def _combined(tests: tuple[Test, ...]) -> tuple[_Search, ...]:
    """Turn most of the hundreds of tests into one automaton, which reads a text once."""
    plain = [test for test in tests if isinstance(test, str) and not _NOT_IN_RE2.search(test)]
    others = [
        re.compile(test).search if isinstance(test, str) else test for test in tests if test not in plain
    ]
    if not plain:
        return tuple(others)
    search = re2.compile("|".join(f"(?:{test})" for test in plain).encode(), _options()).search
    return (lambda forms: search(forms.encode()), *others)


def _options() -> "re2.Options":
    options = re2.Options()
    options.never_capture, options.max_mem = True, 32 << 20
    return options


def _matching_forms(tests: Iterable[_Search], forms: set[str]) -> set[str]:
    """Return the forms that a test matches. Each test first runs on all forms at once, as most find none."""
    text = "\n".join(("", *forms, ""))
    found: set[str] = set()
    for test in tests:
        if test(text):
            found.update(form for form in forms if test(f"\n{form}\n"))
    return found
