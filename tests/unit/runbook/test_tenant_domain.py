"""Spares, buddies and fragments stay in a tenant's domain."""

import itertools
import random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from gridagent.wire import Checkpointing, Protection, Schedule
from gridctl.assess.tenancy import why_no_guests
from gridctl.errors import Refused
from gridctl.model.fleet import Node
from gridctl.model.policy import Policy
from gridctl.model.security.tenants import UNKNOWN
from gridctl.runbook.checkpointing import node_settings
from gridctl.runbook.engine.gates import check_fresh
from gridctl.runbook.tenant_domain import why_not_on
from support.samples.runbook_world import NOW, fleet, node, plan_for, rank, spare, status

BARRED: dict[str, Any] = {"tenant": "zeta", "guests_barred": why_no_guests(Policy())}


def world(*tenants: str) -> dict[str, Node]:
    said = [Protection(tenant=tenant, tenant_by="a reason") for tenant in tenants or ["acme"] * 3]
    return fleet(**{f"n{at + 1}": {"ranks": [rank(at, protection=p)]} for at, p in enumerate(said)})


def refusal(nodes: dict[str, Node], policy: Policy | None = None, **request: Any) -> Refused:
    with pytest.raises(Refused) as raised:
        plan_for(nodes, policy, **request)
    return raised.value


def test_state_crosses_only_if_every_condition_holds() -> None:
    for conditions in itertools.product((False, True), repeat=5):
        allowed, required, versions, attested, encrypted = conditions
        table = {"mode": "require" if required else "warn", "min_versions": {"driver": "550" * versions}}
        policy = msgspec.convert({"allow_cross_tenant": allowed, "attestation": table}, Policy)
        there = status("n4", attestation="attested" if attested else "not_attested")
        theirs = node(there, tenant="zeta", guests_barred=why_no_guests(policy))
        assert (not why_not_on("acme", theirs, encrypted=encrypted)) == all(conditions)
        assert not why_not_on("zeta", theirs, encrypted=encrypted)


@pytest.mark.parametrize(
    ("foreign", "why"),
    [
        (node(status("n4", spares=[spare()]), **BARRED), "belongs to tenant zeta"),
        (node(status("n4", spares=[spare(tenant="zeta")])), "never serves a second"),
        (node(status("n4", spares=[spare(tenant=UNKNOWN)])), "unknown tenant"),
    ],
)
def test_another_tenants_spare_is_passed_over_and_the_plan_says_why(foreign: Node, why: str) -> None:
    nodes = world() | {"n4": foreign}
    for refused in (refusal(nodes), refusal(nodes, to="n4")):
        assert (refused.code, why in refused.text) == ("other-tenant", True)
    plan = plan_for(nodes | {"n5": node(status("n5", rack="far", spares=[spare("b", tenant="acme")]))})
    assert plan.moves[0].target.node == "n5"
    (note,) = (note for note in plan.notes if why in note)
    # A shared node's name is not masked for a limited person, so it must not betray the spare.
    assert ("n4" in note, "n4" in repr(refusal(nodes).blockers)) == (bool(foreign.tenant),) * 2
    with pytest.raises(Refused, match="since plan"):
        check_fresh(plan_for(world()), NOW, nodes)


@pytest.mark.parametrize(("tenant", "is_named"), [("acme", True), ("zeta", False)])
def test_a_refusal_names_a_busy_spare_only_to_its_tenant(tenant: str, is_named: bool) -> None:
    refused = refusal(world() | {"n4": node(status("n4", spares=[spare(state="warm", tenant=tenant)]))})
    assert (refused.code, "n4" in refused.text) == ("no-spare", is_named)


def test_an_allowed_node_of_another_tenant_comes_last_and_only_encrypted() -> None:
    nodes = world() | {"n4": node(status("n4", spares=[spare()], attestation="attested"), tenant="zeta")}
    policy = Policy(allow_unencrypted_transport=True)
    plan = plan_for(nodes, policy)
    assert any("allow_cross_tenant" in note for note in plan.notes)
    assert "only encrypted" in refusal(nodes, policy, transport="backend").text
    shared = node(status("n5", rack="far", spares=[spare("b")]))
    assert plan_for(nodes | {"n5": shared}).moves[0].target.node == "n5"
    with pytest.raises(Refused, match="only for tenant zeta"):
        check_fresh(plan, NOW, nodes | {"n4": replace(nodes["n4"], **BARRED)})


@pytest.mark.parametrize(("last", "why"), [("zeta", "several tenants"), (UNKNOWN, "rank 2: a reason")])
def test_a_job_without_one_tenant_is_not_moved(last: str, why: str) -> None:
    refused = refusal(world("acme", "acme", last))
    assert (refused.code, why in refused.text) == ("no-tenant", True)


def test_no_copy_or_fragment_leaves_the_domain_and_none_is_given_up_needlessly() -> None:
    chance = random.Random(1)
    wanted = Checkpointing("ab" * 8, "acme", "0" * 64, Schedule(1, erasure_each=1, data=2, parity=1))
    for _ in range(300):
        nodes = {
            name: node(
                status(name, rack=chance.choice("abc")), **chance.choice([{}, {"tenant": "acme"}, BARRED])
            )
            for name in (f"n{number}" for number in range(chance.randint(1, 9)))
        }
        domain = {name for name in nodes if nodes[name].tenant != "zeta"}
        orders = node_settings(nodes, nodes, wanted)
        assert orders.keys() == nodes.keys()
        for name, order in orders.items():
            buddy, stripe = ({holder.node for holder in held} for held in (order.buddy, order.stripe))
            assert buddy <= domain - {name}
            assert stripe <= domain
            assert (len(buddy), len(stripe)) == (bool(domain - {name}), 3 * (len(domain) >= 3))
