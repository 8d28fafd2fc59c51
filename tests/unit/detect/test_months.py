"""Skipping quiet nodes in a simulated month gives the same output as feeding every record."""

import importlib.util
from collections import Counter
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from gridctl.detect.liveness.heartbeat import PhiAccrualDetector
from gridctl.rules.tables import builtin
from gridctl.simulate.emit import Quiet, play
from gridctl.simulate.layout import Fleet, fleet
from gridctl.simulate.plan import life
from support.marks import in_rotation

SCRIPT = Path(__file__).parents[3] / "benchmarks" / "detect_months.py"


@pytest.fixture(scope="module")
def months() -> ModuleType:
    spec = importlib.util.spec_from_file_location("detect_months", SCRIPT)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def run_month(
    months: ModuleType, simulated_fleet: Fleet, hours: float, times: float, *, whole: bool
) -> tuple[list[str], Any]:
    """Return the watchdog's output and its final state for every node."""
    month = months.Month(life(simulated_fleet, hours, times))
    lines = [str(line) for line in month.lines(hours, whole=whole)]
    nodes = [month.watch.node(node.name) for node in simulated_fleet.nodes]
    return lines, [
        (
            n.verdict,
            n.findings,
            n.holds,
            n.pulse.heard_unix_s,
            n.pulse.busy_unix_s,
            n.pulse.observers.answered_s,
        )
        for n in nodes
    ]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("nodes", "hours", "times", "seed"),
    [(16, 4.0, 800.0, 2), *in_rotation(*((16, 4.0, 800.0, seed) for seed in (1, 3, 5)), (24, 20.0, 60.0, 6))],
    ids=lambda value: f"{value:g}",
)
def test_skipping_records_does_not_change_the_watchdog_output(
    months: ModuleType, nodes: int, hours: float, times: float, seed: int
) -> None:
    """Cover many events within hours, and fewer within a day, which leaves long quiet periods."""
    simulated_fleet = fleet(nodes, str(seed), gpus=2)
    passed = run_month(months, simulated_fleet, hours, times, whole=False)
    assert passed == run_month(months, simulated_fleet, hours, times, whole=True)
    assert times < 800.0 or any("'preempt_job': True" in line for line in passed[0])


def test_most_records_are_skipped() -> None:
    """This includes nodes that are sampled every second and nodes with a persistent fault."""
    story = life(fleet(24, "6", gpus=2), 20.0, 60.0)
    offered: list[Quiet] = []

    def passes(quiet: Quiet) -> bool:
        offered.append(quiet)
        return True

    kinds = Counter(record.kind for record in play(story, 20.0, passes))
    assert kinds["sample"] < 0.4 * sum(len(quiet.seconds) * quiet.devices for quiet in offered)
    assert any(quiet.seconds.step == 1 for quiet in offered)
    assert any(len(quiet.like) > 2 for quiet in offered)  # type: ignore[arg-type]
    assert any(len(quiet.seconds) > 30 and quiet.seconds.step > 1 for quiet in offered)


def test_batched_heartbeats_give_the_same_detector_state_as_single_ones() -> None:
    limits = builtin().thresholds.heartbeat
    for lag_s in (0.5, 0.0703, 0.1406):
        single, row = PhiAccrualDetector(), PhiAccrualDetector()
        for first, times in ((100, 30), (251, 3), (512, 700), (8192, 3000), (300_000, 500)):
            first_s = round(first + lag_s, 4)
            row.beats(first_s, 5.0, times, limits)
            for turn in range(times):
                single.beat(first_s + turn * 5.0, limits)
            for silent_s in (5.0, 7.0, 11.0, 60.0):
                assert row.phi(silent_s, limits) == single.phi(silent_s, limits)
            assert (row._mean_s, row._spread_s, row._last_s) == (
                single._mean_s,
                single._spread_s,
                single._last_s,
            )
