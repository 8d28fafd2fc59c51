"""How long a CI run will take, and which matrix cases fill the time that is left. All functions are pure."""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase

from support.ci.areas import Area, area_of
from support.ci.durations import file_of, is_case

RUN_MAX_S = 45 * 60
CASES_MAX_S = 10 * 60
#: All estimates are for two cores. Installing, static checks, collection, and the tests on the newest torch.
FIXED_S = 10 * 60
#: What an area's script adds, beside the static checks.
SCRIPT_S = 60
#: Starting pytest twice, to list the cases and to run them.
START_S = 40
#: A file's first case also waits for the shared fixtures.
FIXTURES_S = 20
#: The share of a file's time that its `quick` tests take. They run although their area is left out.
QUICK_SHARE = 0.15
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


def run_s(
    durations: Mapping[str, int], areas: Mapping[str, Area], left_out: Collection[str], workers: int
) -> float:
    """Estimate a run without matrix cases. A file without a recorded duration counts as nothing."""
    scripts = [name for name, area in areas.items() if area.script and name not in left_out]
    tests_s = 0.0
    for name, duration_s in durations.items():
        if not is_case(name):
            tests_s += duration_s * (QUICK_SHARE if area_of(name, areas) in left_out else 1)
    return FIXED_S + SCRIPT_S * len(scripts) + tests_s / workers


def cases_s(cases: Iterable[str], durations: Mapping[str, int], workers: int) -> float:
    """Return the longest that these cases should take, if each free worker takes the next whole file."""
    by_file: Counter[str] = Counter()
    for case in cases:
        by_file[file_of(case)] += durations[case]
    if not by_file:
        return 0
    files_s = [FIXTURES_S + duration_s for duration_s in by_file.values()]
    # At worst the longest file starts last, when the workers have shared all others evenly.
    return START_S + (sum(files_s) - max(files_s)) / workers + max(files_s)


def choose_cases(durations: Mapping[str, int], seed: str, budget_s: float, workers: int) -> list[str]:
    """Return matrix cases that fit the budget, in the order in which the seed draws them."""
    cases = [name for name in durations if is_case(name)]
    cases.sort(key=lambda case: hashlib.sha256(f"{seed} {case}".encode()).digest())
    chosen: list[str] = []
    for case in cases:
        if any(fnmatchcase(case, pattern) for pattern in NOT_IN_CI):
            continue
        if cases_s([*chosen, case], durations, workers) <= budget_s:
            chosen.append(case)
    return chosen


def cases_of_run(
    durations: Mapping[str, int], seed: str, estimate_s: float, elapsed_s: float, workers: int
) -> list[str]:
    """Return the matrix cases of a run that is estimated at `estimate_s`, and has taken `elapsed_s`.

    A late run drops cases and never gains one, so all that a commit can meet are known beforehand.
    """
    cases = choose_cases(durations, seed, min(CASES_MAX_S, RUN_MAX_S - estimate_s), workers)
    while cases and elapsed_s + cases_s(cases, durations, workers) > RUN_MAX_S:
        cases.pop()
    return cases
