"""The cells of the crash matrix (tests/matrix) that CI runs."""

from collections.abc import Iterator

import pytest

from support.fleets.crash import POINTS, Cell
from support.fleets.crash_fleet import CrashFleet

#: test_crash.py kills the controller, and cli/test_fix.py a rank.
CELLS = [("ENDING-chair", "source's agent")]


@pytest.fixture(scope="module")
def fleet() -> Iterator[CrashFleet]:
    made = CrashFleet()
    try:
        yield made
    finally:
        made.close()


@pytest.mark.parametrize(("point", "victim"), CELLS, ids=lambda word: word.replace(" ", "-"))
def test_a_process_is_killed_during_a_swap(fleet: CrashFleet, point: str, victim: str) -> None:
    Cell(fleet, next(p for p in POINTS if p.id == point), victim).check()
