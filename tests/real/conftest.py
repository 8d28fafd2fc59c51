"""Shared by the tests with real processes: agents, and torch, are started once for all jobs of a session."""

from collections.abc import Iterator

import pytest

from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import TrainingFleet


@pytest.fixture(scope="session")
def trained() -> Iterator[TrainingFleet]:
    """Five nodes whose agents allow fault injection. Fails at teardown if a process is left."""
    fleet = TrainingFleet(nodes=5)
    try:
        yield fleet
    finally:
        fleet.close()


@pytest.fixture(scope="module")
def crashing() -> Iterator[CrashFleet]:
    """Five nodes for jobs that lose a process, each job under its own controller."""
    fleet = CrashFleet(nodes=5)
    try:
        yield fleet
    finally:
        fleet.close()


@pytest.fixture(autouse=True)
def _no_process_is_left(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "trained" in request.fixturenames:
        request.getfixturevalue("trained").check_and_clear()
