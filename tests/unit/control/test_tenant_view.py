"""What a tenant sees of the nodes that it shares with others."""

from types import SimpleNamespace

import msgspec
import pytest

from gridagent.wire import Protection
from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.errors import Refused
from gridctl.home import Home
from gridctl.model.security.tenants import Tenant, Tenants
from support.samples.runbook_world import node, rank, spare, status


def rank_of(tenant, number):
    return rank(number, job=f"{tenant}-job", protection=Protection(tenant=tenant))


def view_of(tenant, tmp_path, *nodes):
    tenancy = SimpleNamespace(tenants=Tenants([Tenant(name="acme"), Tenant(name="zeta")]))
    poll = SimpleNamespace(nodes={one.name: one for one in nodes})
    return TenantView(Home.at(tmp_path), poll, tenancy, tenant)


def test_a_shared_node_shows_only_the_tenants_own_ranks_and_spares(tmp_path):
    ranks = [rank_of("acme", 0), rank_of("zeta", 1), rank_of("", 2)]
    spares = [spare("own", tenant="acme"), spare("theirs", tenant="zeta"), spare("pooled")]
    shared = node(status("n1", ranks=ranks, spares=spares), missed=[rank_of("acme", 3), rank_of("zeta", 4)])
    view = view_of("acme", tmp_path, shared)
    (seen,) = view.nodes()
    assert seen == view.node("n1")
    assert [one.rank for one in (*seen.status.ranks, *seen.missed)] == [0, 3]
    assert [one.session for one in seen.status.spares] == ["own", "pooled"]
    assert b"zeta" not in msgspec.json.encode(seen)


def test_another_tenants_node_is_hidden_unless_it_runs_one_of_their_ranks(tmp_path):
    view = view_of(
        "acme",
        tmp_path,
        node(status("n1", ranks=[rank_of("zeta", 0)]), tenant="zeta"),
        node(status("n2", ranks=[rank_of("acme", 0)]), tenant="zeta"),
        node(status("n3"), tenant="zeta", missed=[rank_of("acme", 1)]),
        node(status("n4"), tenant="acme"),
    )
    assert [one.name for one in view.nodes()] == ["n2", "n3", "n4"]
    for name in ("n1", "n9"):  # alike, so that the refusal does not reveal which exists
        with pytest.raises(Refused, match=f"^tenant acme has no node '{name}'"):
            view.node(name)
