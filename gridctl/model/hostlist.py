"""Expand and compress Slurm hostlists such as gpu[001-032,040],r[1-2]n[1-4]. See slurm.conf(5), NodeName."""

import itertools
import math
import re
from collections import defaultdict
from collections.abc import Iterable

NAMES_MAX = 1 << 17
_RANGE = "[0-9]{1,9}(?:-[0-9]{1,9})?"
_PATTERN = re.compile(rf"(?:[A-Za-z0-9_.-]|\[{_RANGE}(?:,{_RANGE})*\])+")
_NUMBERED = re.compile("(.*?)([0-9]{1,9})")


def expand(text: str) -> list[str]:
    """Return the names in a hostlist, in order and without duplicates. Raises `ValueError`."""
    patterns = _PATTERN.findall(text)
    if ",".join(patterns) != text:
        raise ValueError(f"invalid hostlist {text[:80]!a}; example: gpu[001-032],login1")
    names: list[str] = []
    for pattern in patterns:
        parts = [_numbers(part) if at % 2 else [part] for at, part in enumerate(re.split(r"[\[\]]", pattern))]
        _check_count(len(names) + math.prod(map(len, parts)))
        names += map("".join, itertools.product(*parts))
    return list(dict.fromkeys(names))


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


def _numbers(ranges: str) -> list[str]:
    found: list[str] = []
    for span in ranges.split(","):
        first, _, last = span.partition("-")
        if not (numbers := range(int(first), int(last or first) + 1)):
            raise ValueError(f"the range {span} runs backwards")
        _check_count(len(found) + len(numbers))
        found += (str(number).zfill(len(first)) for number in numbers)
    return found


def _check_count(count: int) -> None:
    if count > NAMES_MAX:
        raise ValueError(f"a hostlist may have at most {NAMES_MAX} nodes")


def _ranges(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda digits: (len(digits), digits)):
        if runs and str(int(runs[-1][1]) + 1).zfill(len(runs[-1][0])) == number:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(first if first == last else f"{first}-{last}" for first, last in runs)
