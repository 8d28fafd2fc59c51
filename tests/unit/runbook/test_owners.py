"""A rank goes only to a spare of its user."""

import pytest
from msgspec.structs import replace

from gridagent.wire import Owner, Seat, plain
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.runbook.slurm.allocations import allocations_in
from support.samples.runbook_world import fleet, node, plan_for, rank, spare, status

ALICE, BOB, ROOT = Owner(7, 7, (9,), "alice", True), Owner(8, 8, (), "bob", True), Owner(0, 0, (), "root")
SERVICE = Owner(900, 900, (), "grid")


def world(ours: Owner | None, theirs: Owner | None) -> dict[str, Node]:
    job = "lm.uid7" if ours == ALICE else "lm"
    ranks = {f"n{at + 1}": {"ranks": [replace(rank(at), job=job, owner=ours)]} for at in range(3)}
    return fleet(**ranks, n4={"spares": [spare(owner=theirs)]})


@pytest.mark.parametrize(
    ("ours", "theirs", "why"),
    [
        (ALICE, BOB, "as alice"),
        (ALICE, ROOT, "as alice"),
        (ROOT, ALICE, "as root"),
        (SERVICE, ROOT, "as grid"),
        (None, ALICE, "as the user of the job"),
        (ALICE, replace(ALICE, groups=(9, 10)), r"groups \[9, 10\]"),
        (ALICE, replace(ALICE, guest=False), "run both as root"),
    ],
)
def test_other_rights_are_refused(ours: Owner | None, theirs: Owner | None, why: str) -> None:
    with pytest.raises(Refused, match=why) as refused:
        plan_for(world(ours, theirs))
    assert refused.value.code == "other-user"


@pytest.mark.parametrize(
    ("ours", "theirs"), [(ALICE, ALICE), (ROOT, None), (None, ROOT), (SERVICE, Owner(901, 901, (4,), "grid"))]
)
def test_the_same_user_is_taken_and_a_rollback_parks_as_them(
    ours: Owner | None, theirs: Owner | None
) -> None:
    steps = plan_for(world(ours, theirs)).steps
    (park,) = (call for step in steps for call in step.inverse if call.kind == "spare.park")
    assert park.args.get("owner") == (plain(ALICE) if ours == ALICE else None)


def test_a_refusal_is_about_the_users_own_spare() -> None:
    parked = [spare(owner=BOB, session="a"), spare(owner=ALICE, session="b")]
    with pytest.raises(Refused, match="cordoned") as refused:
        plan_for(world(ALICE, BOB) | {"n4": node(status("n4", spares=parked, cordoned=True))})
    assert "another user" not in f"{refused.value} {vars(refused.value)}"


def test_naming_another_users_slurm_job_does_not_make_it_ours() -> None:
    nodes = [node(status("n1", spares=[spare(owner=BOB, seat=Seat("41"))]))]
    assert (allocations_in(nodes, ALICE.uid), allocations_in(nodes, BOB.uid)) == (set(), {"41"})
