"""Which lines of a log can matter at all: told by their forms, of which a log has few.

A log says the same things again and again, with other numbers. The form of a line is the line without digits,
without the letters a to f, so that hexadecimal names vanish, and without all that is not ASCII. What a line
holds, its form holds without these, too. So a form in which nothing is found that a reader looks for is
remembered, and its lines are passed over: nothing more is done with most lines of a large log.
"""

import re
from collections.abc import Callable, Iterable, Sequence

#: Says whether a text of forms, with a line end before and behind each, has one that a reader looks for.
Test = Callable[[str], object]

_LEFT_OUT = bytes((*range(ord("0"), ord("9") + 1), *range(ord("a"), ord("f") + 1), *range(128, 256)))
_KNOWN_MAX = 16_384
_FORM_CHARS_MAX = 512


def form_of(text: str) -> str:
    """The form of a line, or the forms of many."""
    return text.encode("utf-8", "surrogatepass").translate(None, _LEFT_OUT).decode("ascii")


def holding(word: str) -> Test:
    """Finds forms of lines that hold a word; a line end in it is one of the line's."""
    form = form_of(word)
    return lambda forms: form in forms


def like(pattern: str) -> Test:
    """Finds forms that fit a pattern, which is of forms and not of lines."""
    return re.compile(pattern).search


class Sieve:
    """Finds the lines that tests may be about; each reader has its own tests."""

    def __init__(self, *readers: Iterable[Test]) -> None:
        self._readers = [tuple(tests) for tests in readers]
        self._dull: set[str] = set()  #: forms that no test is about

    def numbers(self, piece: str) -> list[Sequence[int]]:
        """For each reader the numbers of its lines in a piece, from 0 on."""
        forms = form_of(piece).split("\n")
        if self._dull.issuperset(forms):
            return [()] * len(self._readers)
        new = set(forms) - self._dull
        found = [_telling(tests, new) for tests in self._readers]
        if len(self._dull) > _KNOWN_MAX:
            self._dull.clear()
        self._dull.update(form for form in new.difference(*found) if len(form) <= _FORM_CHARS_MAX)
        return [
            [number for number, form in enumerate(forms) if form in telling] if telling else ()
            for telling in found
        ]


def _telling(tests: Iterable[Test], forms: set[str]) -> set[str]:
    """The forms that one of the tests is about. All are looked at together first: most tests find nothing."""
    text = "\n".join(("", *forms, ""))
    found: set[str] = set()
    for test in tests:
        if test(text):
            found.update(form for form in forms if test(f"\n{form}\n"))
    return found
