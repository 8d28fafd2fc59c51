"""What attestation changes in a plan."""

import pytest
from msgspec.structs import replace

from gridctl.errors import Refused
from gridctl.model.policy import Policy
from gridctl.runbook.attestation import check_covered, why_worse
from support.samples.runbook_world import fleet, plan_for

REQUIRE = Policy(require_attestation=True, allow_unencrypted_transport=True)
NODES = fleet(n4={"attestation": "attested"})


def test_quotes_precede_all_that_the_spare_gets_and_the_cutover() -> None:
    plan, unattested = plan_for(NODES, REQUIRE), plan_for(NODES)
    names = [step.name for step in plan.steps]
    assert names[:3] == ["preflight", "engage", "attest"]
    assert names[names.index("cut") - 1] == "reattest"
    assert [name for name in names if "attest" not in name] == [step.name for step in unattested.steps]
    check_covered(plan, REQUIRE)
    with pytest.raises(Refused, match="before the policy required"):
        check_covered(unattested, REQUIRE)


def test_state_cannot_bypass_the_attested_key() -> None:
    with pytest.raises(Refused, match="only under the attested key"):
        plan_for(NODES, REQUIRE, transport="backend")


def test_a_confirmation_does_not_cover_a_worse_plan() -> None:
    plan = plan_for(NODES, REQUIRE)
    assert not why_worse(replace(plan, unverified=[*plan.unverified, "the loader"]), plan)
    for change in (
        {"unverified": ["the loader"]},
        {"standing": True},
        {"cost": replace(plan.cost, steps_lost=1)},
    ):
        assert why_worse(plan, replace(plan, **change))
