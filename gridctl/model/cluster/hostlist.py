"""Expand and compress Slurm hostlists such as gpu[001-032,040],r[1-2]n[1-4]. See slurm.conf(5), NodeName."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

#: Counted before anything is expanded; a name that is written twice counts twice.
NAMES_MAX = 1 << 17
NAME_CHARS_MAX = 255
TEXT_CHARS_MAX = 4 << 20
#: In all hostlists of one reply of Slurm, which names a node once for each of its jobs, steps and switches.
MENTIONS_MAX = 1 << 23

_RANGE = re.compile(r"\s*([0-9]{1,9})\s*(?:-\s*([0-9]{1,9})\s*)?")
# An atomic group, since Python before 3.11.5 mismatches a possessive repeat of a group.
_PATTERN = re.compile(r"((?>(?:[A-Za-z0-9_.-]+|\[[^\[\]]*\])+))(?:\s*,\s*|\s+|\Z)")
_NUMBERED = re.compile("(.*?)([0-9]{1,9})")


class TooLarge(ValueError):
    """A hostlist is beyond a limit."""


class Span(NamedTuple):
    """A range within brackets. Its numbers are padded with zeros to `width` digits."""

    numbers: range
    width: int

    def holds(self, digits: str) -> bool:
        """Return whether the range has this number, with the same padding."""
        return int(digits) in self.numbers and str(int(digits)).zfill(self.width) == digits


class Expander:
    """Expands the many hostlists of one reply within common limits, keeping each name in memory once."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}
        self._lists: dict[str, list[str]] = {}
        self._mentions = 0

    def __call__(self, text: str) -> list[str]:
        """Return the names in a hostlist. Raises `ValueError`."""
        if text not in self._lists:
            self._lists[text] = [self._names.setdefault(name, name) for name in expand(text)]
        self._mentions += len(self._lists[text])
        _check_count(len(self._names))
        if self._mentions > MENTIONS_MAX:
            raise TooLarge(f"the hostlists together may name nodes at most {MENTIONS_MAX} times")
        return list(self._lists[text])


def count(text: str) -> int:
    """Return how many names a hostlist has, without expanding it. Raises `ValueError` as `expand` does."""
    return sum(size for size, _ in _patterns(text))


def expand(text: str) -> list[str]:
    """Return the names in a hostlist, in order and without duplicates. Raises `ValueError`.

    Commas or spaces separate the names.
    """
    names: list[str] = []
    for _, parts in list(_patterns(text)):
        choices = [[part] if isinstance(part, str) else _numbers(part) for part in parts]
        names += map("".join, itertools.product(*choices))
    return list(dict.fromkeys(names))


def spans(ranges: str) -> list[Span]:
    """Parse what stands between two brackets. Raises `ValueError`."""
    _check_count(ranges.count(",") + 1)
    found = []
    for written in ranges.split(","):
        if not (span := _RANGE.fullmatch(written)):
            raise ValueError(f"invalid range {written[:40]!a} in a hostlist; example: gpu[001-032,040]")
        if not (numbers := range(int(span[1]), int(span[2] or span[1]) + 1)):
            raise ValueError(f"the range {span[1]}-{span[2]} of a hostlist runs backwards")
        found.append(Span(numbers, len(span[1])))
    return found


def compress(names: Iterable[str]) -> str:
    """Return a sorted hostlist without duplicates, with trailing numbers folded into ranges."""
    numbered, plain = defaultdict(list), []
    for name in set(names):
        if found := _NUMBERED.fullmatch(name):
            numbered[found[1]].append(found[2])
        else:
            plain.append(name)
    folded = [
        f"{stem}[{_ranges(numbers)}]" if numbers[1:] else stem + numbers[0]
        for stem, numbers in numbered.items()
    ]
    return ",".join(sorted([*plain, *folded]))


def _patterns(text: str) -> Iterator[tuple[int, list[str | list[Span]]]]:
    """Yield the size and the parts of each pattern. Raises `ValueError` as soon as a limit is passed."""
    if len(text) > TEXT_CHARS_MAX:
        raise TooLarge(f"a hostlist may have at most {TEXT_CHARS_MAX} characters")
    total, at = 0, 0
    written = text.strip() or text
    while at < len(written):
        if not (found := _PATTERN.match(written, at)):
            raise ValueError(f"invalid hostlist {text[:80]!a}; example: gpu[001-032],login1")
        parts: list[str | list[Span]] = []
        size, chars = 1, 0
        for part in re.finditer(r"\[(.*?)\]|[^\[]+", found[1], re.DOTALL):
            if part[1] is None:
                parts.append(part[0])
                chars += len(part[0])
            else:
                parts.append(ranges := spans(part[1]))
                size *= sum(len(span.numbers) for span in ranges)
                chars += max(max(span.width, len(str(span.numbers[-1]))) for span in ranges)
            _check_count(total + size)
            if chars > NAME_CHARS_MAX:
                raise TooLarge(f"a name in a hostlist may have at most {NAME_CHARS_MAX} characters")
        total, at = total + size, found.end()
        yield size, parts


def _numbers(ranges: list[Span]) -> list[str]:
    return [str(number).zfill(span.width) for span in ranges for number in span.numbers]


def _check_count(names: int) -> None:
    if names > NAMES_MAX:
        raise TooLarge(f"a hostlist may have at most {NAMES_MAX} nodes")


def _ranges(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda digits: (len(digits), digits)):
        if runs and str(int(runs[-1][1]) + 1).zfill(len(runs[-1][0])) == number:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(first if first == last else f"{first}-{last}" for first, last in runs)
