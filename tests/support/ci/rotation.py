"""Choose the matrix cases of one turn, which is the number of a commit. All functions are pure."""

import hashlib
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase

#: Each case marked `rotating` runs once in so many turns.
TURNS = 5
#: Matrix cases that need more than CI installs, or whose inputs are new in each run.
NOT_IN_CI = (
    "tests/fuzz/*",
    "tests/real/deploy/test_under_systemd.py::*",
    "tests/real/kubernetes/*",
    "tests/real/launch/test_like_a_site.py::*",
    "tests/real/launch/test_lines.py::*",
    "tests/real/launch/test_on_a_workstation.py::*",
    "tests/real/launch/test_programs.py::*",
    "tests/real/train/test_public_code.py::*",
    "tests/real/train/test_releases.py::*",
    "tests/real/train/test_torchtitan.py::*",
    "*ceph*",
    "*torchao*",
)


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.sha256(text.encode()).digest())


def is_due(case: str, turn: int) -> bool:
    """Return whether a case marked `rotating` runs in this turn."""
    return (_hash(case) + turn) % TURNS == 0


def draw(cases: Iterable[str], durations: Mapping[str, int], turn: int, budget_s: float) -> set[str]:
    """Return the matrix cases that CI adds in this turn. Only a case that has passed has a duration."""
    drawn = set()
    for case in sorted(cases, key=lambda case: _hash(f"{turn} {case}")):
        is_possible = case in durations and not any(fnmatchcase(case, pattern) for pattern in NOT_IN_CI)
        if is_possible and (cost_s := max(1, durations[case])) <= budget_s:
            drawn.add(case)
            budget_s -= cost_s
    return drawn
