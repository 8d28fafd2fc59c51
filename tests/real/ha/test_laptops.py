"""People on other machines follow the leader, and what one leader decided about them binds the next."""

import re
from contextlib import closing, suppress

import pytest

from gridctl.cli.exits import Exit
from gridctl.control import connect
from gridctl.errors import NoResponse
from gridctl.home import Home
from support.fleets.command_line import data, gridctl
from support.fleets.controllers import FAULTS, controllers
from support.fleets.crash_fleet import CrashFleet
from support.fleets.drill import drill
from support.fleets.fleet import Job
from support.fleets.standbys import YES
from support.fleets.swap_fleet import controller_of, swap_fleet
from support.fleets.team import laptop
from support.services.postgres import Postgres

pytestmark = pytest.mark.matrix


@pytest.mark.rotating
@pytest.mark.parametrize("fault", FAULTS)
def test_invitations_approvals_and_revocations_outlast_the_leader(server: Postgres, fault: str) -> None:
    with swap_fleet() as fleet:
        fleet.nodes("n1")
        with controllers(server, fleet.home, timeout_s=3.0) as trio:
            ann, bob, eve = homes = [fleet.root / name for name in ("ann", "bob", "eve")]
            standby = trio.standby().home.state
            tokens = {
                h: gridctl(standby, "team", "invite", h.name, "--role", "admin", *YES).stdout for h in homes
            }
            for home in (ann, eve):
                gridctl(home, "context", "add", "prod", tokens[home])
            gridctl(standby, "freeze", *YES)
            (asked,) = re.findall(r"approval-\d+", gridctl(ann, "thaw", *YES, expect=Exit.REFUSED).stderr)
            feed = connect(Home.at(ann).in_context()).live()
            next(feed)
            gridctl(ann, "revoke", "admin/eve", *YES)
            trio.leader().strike(fault)
            with suppress(NoResponse):
                list(feed)  # ends, so that a console connects again
            leader = trio.leader()
            assert "revoked" in gridctl(eve, "approve", asked, *YES, expect=Exit.REFUSED).stderr
            gridctl(bob, "context", "add", "prod", tokens[bob])
            gridctl(bob, "approve", asked, *YES)
            gridctl(ann, "thaw", *YES)
            assert data(ann, "controller", "status")["url"] == leader.url
            assert [r.actor for r in trio.records() if r.data.get("what") == "thaw"] == ["ann"]


@pytest.mark.rotating
def test_a_swap_is_followed_to_its_end_under_the_next_leader(server: Postgres) -> None:
    with closing(CrashFleet(nodes=5)) as fleet, drill(fleet, Job("ddp"), spares=0) as it:
        it.run.pace(0.2)
        try:
            with controllers(server, it.home, timeout_s=3.0) as trio:
                it.park(5)
                ann = laptop(trio.leader().home, it.home.state / "ann", "ann", "operator").personal
                plan = data(ann, "swap", "plan", "n2")["id"]
                struck = trio.strike_after("killed", lambda record: record.data.get("step") == "join")
                run = data(ann, "swap", "apply", plan, *YES)
                assert (struck.is_set(), run["state"], run["who"]) == (True, "done", "ann")
        finally:
            it.client = controller_of(it.home)
