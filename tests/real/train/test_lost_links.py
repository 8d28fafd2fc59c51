"""State crosses two links between network namespaces, and either is lost."""

import pytest

from support.fleets.links import NEEDS_MPTCP, run_apart
from support.marks import in_rotation

either_mechanism = pytest.mark.parametrize("mechanism", [pytest.param("mptcp", marks=NEEDS_MPTCP), "streams"])
either_link = pytest.mark.parametrize("link", ["0", *in_rotation("1")])


@either_link
@either_mechanism
@pytest.mark.parametrize(
    "when",
    [
        "in_mid_transfer",
        *in_rotation("while_idle", "from_the_start", "one_after_the_other", "with_its_carrier"),
    ],
)
def test_a_channel_survives_a_lost_link(when: str, mechanism: str, link: str) -> None:
    run_apart("support.fleets.lost_links", when, mechanism, link)


@pytest.mark.rotating
@either_link
@either_mechanism
@pytest.mark.parametrize("case", ["swap", "standby"])
def test_a_job_stays_bit_identical(case: str, mechanism: str, link: str) -> None:
    print(run_apart("support.fleets.two_link_fleet", case, mechanism, link))


@pytest.mark.rotating
def test_a_swap_aborts_if_the_job_cannot_reach_the_spare() -> None:
    run_apart("support.fleets.two_link_fleet", "swap_without_a_route", "streams", "0")
