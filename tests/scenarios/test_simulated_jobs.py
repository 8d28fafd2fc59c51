"""Whole launched jobs on a virtual clock keep the promises of `support.simulation.checks`."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.marks import in_full, in_rotation
from support.simulation.stories import KNOWN

TESTS = Path(__file__).parents[1]
#: Each start of the command costs its imports, so a test plays many stories.
BATCHES = 4


def play(*words: str, module: str = "support.simulation") -> str:
    """The command forks, which pytest's process must not."""
    command = [sys.executable, "-m", module, *words]
    environ = {**os.environ, "PYTHONPATH": str(TESTS)}
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.costly
@pytest.mark.parametrize("batch", range(BATCHES))
def test_no_story_that_has_harmed_a_job_does_so_again(batch) -> None:
    names = list(KNOWN)[batch::BATCHES]
    assert f"{len(names)} of {len(names)} stories pass" in play(*names)


@pytest.mark.costly
@pytest.mark.parametrize("keeper", ["node", "bucket"])
def test_the_only_node_never_trains_beside_its_successor(keeper) -> None:
    names = [name for name in KNOWN if name.startswith("only-node")]
    assert f"{len(names)} of {len(names)} stories pass" in play(f"--keeper={keeper}", *names)


@pytest.mark.costly
def test_the_history_has_a_restart_whose_records_never_reached_the_bucket() -> None:
    assert "the records of that were lost" in play("--keeper=bucket", "--log", "leading-spare-lost")


@pytest.mark.costly
@pytest.mark.parametrize("keeper", ["bucket", *in_full("folder", "node")])
def test_the_simulation_patches_no_module_and_no_class(keeper, tmp_path) -> None:
    assert play("only-node-lost", keeper, str(tmp_path), module="support.simulation.patches") == "checked\n"


@pytest.mark.costly
def test_a_seed_replays_exactly() -> None:
    first, second = re.findall(r"log (\w+)", play("--minutes=2", "101") + play("--minutes=2", "101"))
    assert first == second


@pytest.mark.costly
def test_each_kind_of_seed_makes_a_story() -> None:
    assert "5 of 5 stories pass" in play("--minutes=2", "0", "1000000", "2000000", "3000000", "4000000")


def batches(first: int, count: int, minutes: int, keeper: str = "folder") -> list:
    """Cases of ten seeds each. Every run of the matrix has the first, and the others take turns."""
    cases = [(f"{seed}-{seed + 9}", minutes, keeper) for seed in range(first, first + count, 10)]
    return [*in_full(cases[0]), *in_rotation(*cases[1:])]


@pytest.mark.parametrize(
    ("seeds", "minutes", "keeper"),
    [
        *batches(0, 60, 10),
        *batches(100, 20, 60),
        *batches(200, 20, 10, "node"),
        *batches(300, 20, 10, "bucket"),
        *batches(1_000_000, 10, 25),  # they repeat their faults
        *batches(1_000_010, 10, 15, "node"),
        *batches(1_000_020, 10, 15, "bucket"),
        *batches(2_000_000, 20, 10),  # they continue a preempted job
        *batches(3_000_000, 20, 5),  # they strike an export
        *batches(4_000_000, 40, 15),  # they recover live
    ],
)
def test_seeds(seeds, minutes, keeper) -> None:
    """A seed that fails here becomes a named story, since it misses its race once the code changes."""
    assert "10 of 10 stories pass" in play(f"--minutes={minutes}", f"--keeper={keeper}", seeds)


#: Minutes, keeper and seeds. Each seed has once found a fault for which no story has been written.
WITHOUT_STORY = [
    (10, "folder", "23 314 392 472 583 594 597 620 750 905 1148 1158 1223 3000050 3000070"),
    (10, "node", "3 31 55 93"),
    (10, "bucket", "57 61 76 1000002"),
    (15, "folder", "3188 3334 3416 3566 2000299 4101042"),
    (15, "bucket", "4020017 4020020"),
    (60, "folder", "3692 3846 3960 4215 4334 5899 5969 6208 6215 4001016"),
    (60, "folder", "2027 2037 2043 2112 2139 2159 2544 2579 3100 4717"),
    (60, "folder", "5074 6032 6059 6276 6433 6437 6502 6525 6540 6555 6559"),
    (60, "folder", "6685 7116 7565 8476 9518 9523 10550 11154 11175 11624 11682"),
]


@pytest.mark.parametrize(("minutes", "keeper", "seeds"), in_rotation(*WITHOUT_STORY))
def test_seeds_that_have_found_a_fault(minutes, keeper, seeds) -> None:
    assert "FAILS" not in play(f"--minutes={minutes}", f"--keeper={keeper}", *seeds.split())
