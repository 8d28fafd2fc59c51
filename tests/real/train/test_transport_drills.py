"""Both transports under a real controller, on the CPU."""

import pytest

from support.fleets import transports
from support.fleets.crash_fleet import CrashFleet
from support.fleets.fleet import Job
from support.marks import in_rotation

WIDE = Job("wide")
pytestmark = pytest.mark.parametrize("transport", ["backend", *in_rotation("tcp")])


@pytest.mark.rotating
def test_a_swap_a_standby_and_its_takeover(crashing: CrashFleet, transport: str) -> None:
    transports.swap_then_standby_then_takeover(crashing, WIDE, transport)


@pytest.mark.rotating
def test_a_recovery_and_a_swap_through_a_standby(crashing: CrashFleet, transport: str) -> None:
    transports.recovery_then_swap_through_a_standby(crashing, WIDE, transport)


@pytest.mark.rotating
@pytest.mark.parametrize("then", ["dies", "hangs"])
def test_a_target_that_stops_in_mid_transfer_does_no_harm(
    crashing: CrashFleet, transport: str, then: str
) -> None:
    transports.target_stops_in_mid_transfer(crashing, WIDE, transport, then)


@pytest.mark.rotating
@pytest.mark.parametrize("then", ["dies", "hangs"])
def test_a_standby_that_stops_does_no_harm(crashing: CrashFleet, transport: str, then: str) -> None:
    transports.standby_stops(crashing, WIDE, transport, then)


@pytest.mark.rotating
@pytest.mark.parametrize(("slow_s", "stops"), [(85, False), (60, True)], ids=["arrives", "stops"])
def test_a_slow_transfer_has_time_while_it_advances(
    crashing: CrashFleet, transport: str, slow_s: int, stops: bool
) -> None:
    """85 s outlast the first deadlines of the coordinator, the members, the agent and the controller."""
    transports.transfer_is_slow(crashing, Job("wide", ("4000",), world=2), transport, slow_s, stops=stops)
