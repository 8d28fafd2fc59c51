"""Find the log lines that can matter by their forms, of which a log has few.

A log repeats the same messages with different numbers. The form of a line is the line without digits, without
the letters a to f (so that hexadecimal names vanish) and without non-ASCII characters. If a line contains a
word, its form contains the word's form. So a form that no test matches is cached and its lines are skipped,
which is all the work done for most lines of a large log.
"""

import re
from collections.abc import Callable, Iterable, Sequence

#: Returns whether a text of forms, each between two newlines, has one that a reader searches for.
Test = Callable[[str], object]

_LEFT_OUT = bytes((*range(ord("0"), ord("9") + 1), *range(ord("a"), ord("f") + 1), *range(128, 256)))
_KNOWN_MAX = 16_384
_FORM_CHARS_MAX = 512


def form_of(text: str) -> str:
    """Return the form of a line, or the forms of many."""
    return text.encode("utf-8", "surrogatepass").translate(None, _LEFT_OUT).decode("ascii")


def containing(word: str) -> Test:
    """Return a test for the forms of lines that contain `word`; a newline in it matches a line boundary."""
    form = form_of(word)
    return lambda forms: form in forms


def like(pattern: str) -> Test:
    """Return a test for the forms that match `pattern`, which describes forms, not lines."""
    return re.compile(pattern).search


class Sieve:
    """Find the lines that may match a test. Each reader has its own tests."""

    def __init__(self, *readers: Iterable[Test]) -> None:
        self._readers = [tuple(tests) for tests in readers]
        self._unmatched: set[str] = set()  #: forms that no test matches

    def numbers(self, piece: str) -> list[Sequence[int]]:
        """Return, for each reader, the 0-based numbers of its lines in a piece."""
        forms = form_of(piece).split("\n")
        if self._unmatched.issuperset(forms):
            return [()] * len(self._readers)
        new = set(forms) - self._unmatched
        found = [_matching_forms(tests, new) for tests in self._readers]
        if len(self._unmatched) > _KNOWN_MAX:
            self._unmatched.clear()
        self._unmatched.update(form for form in new.difference(*found) if len(form) <= _FORM_CHARS_MAX)
        return [
            [number for number, form in enumerate(forms) if form in matched] if matched else ()
            for matched in found
        ]


def _matching_forms(tests: Iterable[Test], forms: set[str]) -> set[str]:
    """Return the forms that a test matches. Each test first runs on all forms at once, as most find none."""
    text = "\n".join(("", *forms, ""))
    found: set[str] = set()
    for test in tests:
        if test(text):
            found.update(form for form in forms if test(f"\n{form}\n"))
    return found
