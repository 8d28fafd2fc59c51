"""Slurm's way to write many names, both ways: gpu[001-032,040],r[1-2]n[1-4]. See slurm.conf(5), NodeName."""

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
    """In their order, each once. Raises `ValueError`."""
    patterns = _PATTERN.findall(text)
    if ",".join(patterns) != text:
        raise ValueError(f"{text[:80]!a} is no list of nodes, as gpu[001-032],login1 is")
    names: list[str] = []
    for pattern in patterns:
        parts = [_numbers(its) if at % 2 else [its] for at, its in enumerate(re.split(r"[\[\]]", pattern))]
        _check_count(len(names) + math.prod(map(len, parts)))
        names += map("".join, itertools.product(*parts))
    return list(dict.fromkeys(names))


def compress(names: Iterable[str]) -> str:
    """Sorted, each once; the numbers that names end in are folded."""
    numbered, plain = defaultdict(list), []
    for name in set(names):
        if found := _NUMBERED.fullmatch(name):
            numbered[found[1]].append(found[2])
        else:
            plain.append(name)
    folded = [f"{stem}[{_ranges(its)}]" if its[1:] else stem + its[0] for stem, its in numbered.items()]
    return ",".join(sorted([*plain, *folded]))


def _numbers(ranges: str) -> list[str]:
    found: list[str] = []
    for its in ranges.split(","):
        first, _, last = its.partition("-")
        if not (numbers := range(int(first), int(last or first) + 1)):
            raise ValueError(f"the range {its} runs backwards")
        _check_count(len(found) + len(numbers))
        found += (str(number).zfill(len(first)) for number in numbers)
    return found


def _check_count(count: int) -> None:
    if count > NAMES_MAX:
        raise ValueError(f"a list may have {NAMES_MAX} nodes")


def _ranges(numbers: list[str]) -> str:
    runs: list[list[str]] = []
    for number in sorted(numbers, key=lambda its: (len(its), its)):
        if runs and str(int(runs[-1][1]) + 1).zfill(len(runs[-1][0])) == number:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(first if first == last else f"{first}-{last}" for first, last in runs)
