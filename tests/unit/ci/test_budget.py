"""The matrix cases of a CI run: chosen by the commit alone, and within the time that is left."""

import heapq
from collections import Counter
from random import Random

import pytest

from support.ci import budget
from support.ci.areas import Area
from support.ci.budget import CASES_MAX_S, RUN_MAX_S, cases_of_run, cases_s, choose_cases, run_s
from support.ci.durations import file_of, is_case, merged

seeded = pytest.mark.parametrize("seed", range(20))


def recorded(rng: Random) -> dict[str, int]:
    files = [f"tests/real/train/test_{number}.py" for number in range(rng.randint(1, 20))]
    durations = {file: rng.randint(0, 200) for file in files}
    for number in range(rng.randint(1, 150)):
        durations[f"{rng.choice(files)}::test_it[{number} a]"] = int(rng.expovariate(1 / 60))
    return durations


def played_s(cases: list[str], durations: dict[str, int], workers: int, rng: Random) -> float:
    """Hand the files to the workers in a random order, as xdist would."""
    by_file = Counter()
    for case in cases:
        by_file[file_of(case)] += durations[case]
    free_s = [0.0] * workers
    for file in rng.sample(sorted(by_file), len(by_file)):
        heapq.heapreplace(free_s, free_s[0] + budget.FIXTURES_S + by_file[file])
    return budget.START_S + max(free_s)


@seeded
def test_the_cases_fit_the_budget_in_any_order_and_no_other_would(seed):
    rng = Random(seed)
    durations = recorded(rng)
    workers = rng.randint(1, 6)
    budget_s = rng.uniform(budget.START_S, CASES_MAX_S)
    chosen = choose_cases(durations, str(seed), budget_s, workers)
    assert len(set(chosen)) == len(chosen)
    assert all(map(is_case, chosen))
    assert max(played_s(chosen, durations, workers, rng) for _ in range(20)) <= budget_s
    others = [name for name in durations if is_case(name) and name not in chosen]
    assert [case for case in others if cases_s([*chosen, case], durations, workers) <= budget_s] == []


@seeded
def test_the_order_of_the_record_changes_nothing(seed):
    rng = Random(seed)
    durations = recorded(rng)
    shuffled = dict(rng.sample(sorted(durations.items()), len(durations)))
    assert choose_cases(shuffled, "c0ffee", 600, 4) == choose_cases(durations, "c0ffee", 600, 4)


@seeded
def test_a_run_stays_within_its_time_and_a_late_one_only_drops_cases(seed):
    rng = Random(seed)
    durations = recorded(rng)
    estimate_s = rng.uniform(RUN_MAX_S - 900, RUN_MAX_S + 100)
    elapsed_s = rng.uniform(RUN_MAX_S - 700, RUN_MAX_S + 100)
    planned = cases_of_run(durations, str(seed), estimate_s, 0, 4)
    assert cases_s(planned, durations, 4) <= max(0, min(CASES_MAX_S, RUN_MAX_S - estimate_s))
    late = cases_of_run(durations, str(seed), estimate_s, elapsed_s, 4)
    assert late == planned[: len(late)]
    assert cases_s(late, durations, 4) <= max(0, RUN_MAX_S - elapsed_s)


def test_commits_come_to_every_case_that_ci_can_run():
    possible = {f"tests/real/launch/test_{number % 7}.py::test_{number}": 90 for number in range(60)}
    others = {
        "tests/real/train/test_torchtitan.py::test_swap": 1,
        "tests/real/train/test_checkpoint_faults.py::test_bucket[ceph]": 1,
        "tests/real/train/test_night.py::test_long": CASES_MAX_S,
    }
    runs = [cases_of_run(possible | others, f"{commit:x}", 0, 0, 4) for commit in range(100)]
    assert {case for cases in runs for case in cases} == possible.keys()


def test_the_estimate_falls_with_the_areas_that_are_left_out():
    areas = {"ha": Area((), tests=("tests/real/ha",)), "wheels": Area((), script=".ci/wheels")}
    durations = {
        "tests/real/ha/test_a.py": 400,
        "tests/unit/test_b.py": 40,
        "tests/unit/test_b.py::case": 999,
    }
    assert run_s(durations, areas, [], 4) == budget.FIXED_S + budget.SCRIPT_S + 110
    assert run_s(durations, areas, ["ha", "wheels"], 4) == budget.FIXED_S + 100 * budget.QUICK_SHARE + 10


@pytest.mark.parametrize(
    ("before", "measured_s", "after"), [(100, 120.0, 100), (100, 130.4, 130), (1, 2.9, 1), (100, 60.0, 60)]
)
def test_noise_does_not_change_a_recorded_duration(before, measured_s, after):
    assert merged({"a": before, "b": 5}, "a", measured_s) == {"a": after, "b": 5}
