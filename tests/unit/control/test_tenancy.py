"""A process's tenant, and tenants.toml."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from gridagent.wire import Owner, PodRef, Protection, Seat
from gridctl.assess.tenancy import Runner, by_account
from gridctl.config.files import FleetNode, load_tenants
from gridctl.control.fleet.polling.poller import Poll
from gridctl.control.fleet.tenants.admin import changed, edited, shared_users
from gridctl.control.fleet.tenants.tenancy import Tenancy
from gridctl.errors import ConfigError, Refused
from gridctl.home import Home
from gridctl.journal.tenants import TenantRecords
from gridctl.model.cluster.kubernetes import ClusterView
from gridctl.model.cluster.slurm import SlurmJob
from gridctl.model.fleet import Node
from gridctl.model.plans import Gate
from gridctl.model.policy import Policy
from gridctl.model.records import parse
from gridctl.model.security.tenants import KINDS, REHEARSAL, UNKNOWN, Tenant, TenantRequest, Tenants
from gridctl.ports.kubernetes.shapes import pod_of
from support.samples.runbook_world import fleet, node, plan_for, rank, spare, status
from support.set_clock import SetClock

ROOT, ALICE, BOB, EVE = (
    Owner(uid, uid, user=name) for uid, name in enumerate(("root", "alice", "bob", "eve"))
)
TENANTS = Tenants(
    [
        Tenant(name="acme", users=["alice"], namespaces=["ml"], racks=["r1"]),
        Tenant(name="zeta", users=["2"], accounts=["Physics"], nodes="n[8-9]"),
    ]
)


class Site:
    def __init__(self, tenants: Tenants = TENANTS) -> None:
        self.plan, self.cluster = plan_for(fleet()), ClusterView()
        self.records = TenantRecords({self.plan.id: self.plan})
        self.tenancy = Tenancy(Poll(None), self.records, self.cluster, lambda: None)
        self.tenancy.define(tenants, Policy())

    def node(self, name: str = "n4", listed_in: str = "", **more: Any) -> Node:
        return self.tenancy.labelled(FleetNode(name=name, url="", rack=listed_in), node(status(name, **more)))

    def of_rank(self, owner: Owner | None, on: str = "n4", **more: Any) -> str:
        claims = rank(0, owner=owner, protection=Protection(tenant="claimed"), **more)
        return self.node(on, ranks=[claims]).status.ranks[0].protection.tenant

    def of_spare(self, owner: Owner, **more: Any) -> str:
        return self.node(spares=[spare(owner=owner, **more)]).status.spares[0].tenant


def test_the_user_counts_and_the_flag_only_without_tenants() -> None:
    assert list(map(Site().of_rank, (ALICE, BOB, EVE, None))) == ["acme", "zeta", "default", UNKNOWN]
    assert Site(Tenants()).of_rank(ALICE) == "claimed"


def test_a_user_cannot_join_a_second_tenant_by_uid_or_by_name() -> None:
    users = {(1, "alice"), (2, "bob")}
    for word, loser in ("1", "acme"), ("bob", "new"):
        request = TenantRequest(name="new", lists={"users": [word]})
        with pytest.raises(Refused, match="cannot belong to both"):
            changed(TENANTS, "add", request, users)
        unnoticed = changed(TENANTS, "add", request)
        assert list(shared_users(unnoticed, users).values()) == [loser]
        assert "other" in changed(unnoticed, "add", TenantRequest(name="other"), users).by_name


def test_a_node_goes_by_its_name_then_by_the_operators_rack_then_by_its_own() -> None:
    site = Site()
    assert [n.tenant for n in (site.node("n8"), site.node("n4", "r2"), site.node("n4"))] == [
        "zeta",
        "",
        "acme",
    ]


def test_a_slurm_job_counts_only_for_its_user_on_its_nodes() -> None:
    job = SlurmJob(id=7, name="", user="", state="", nodes=["n1"], priority=0, end_unix_s=0, user_id=1)
    paid, alice = replace(job, account="physics"), Runner(1, "alice", "n1")
    for runner, listed, tenant in (
        (alice, paid, "zeta"),
        (alice, job, "acme"),
        (alice, None, UNKNOWN),
        (alice._replace(node="n2"), paid, UNKNOWN),
        (Runner(3, "eve", "n1"), paid, UNKNOWN),
    ):
        assert by_account(TENANTS, runner, "7", listed).tenant == tenant


def test_a_pod_counts_only_as_kubernetes_lists_it_and_is_remembered() -> None:
    site, seat = Site(), Seat(pod=PodRef("ml", "p", "u1"))
    assert site.of_rank(EVE, seat=seat) == UNKNOWN
    containers = [{"name": "a"}, {"name": "b", "securityContext": {"runAsUser": BOB.uid}}]
    spec = {"nodeName": "n4", "securityContext": {"runAsUser": EVE.uid}, "containers": containers}
    pod = {"metadata": {"namespace": "ml", "name": "p", "uid": "u1"}, "spec": spec}
    site.cluster.pods["ml", "p"] = pod_of(msgspec.json.encode(pod))
    assert [site.of_rank(owner, seat=seat) for owner in (EVE, ROOT, BOB)] == ["acme", UNKNOWN, UNKNOWN]
    assert site.of_rank(EVE, "n5", seat=seat) == UNKNOWN
    assert site.of_rank(EVE, seat=Seat(pod=PodRef("ml", "p", "u2"))) == UNKNOWN
    site.cluster.pods.clear()
    assert site.of_rank(EVE, seat=seat) == site.of_spare(EVE, seat=seat) == "acme"
    asyncio.run(site.tenancy.tick())  # no node of the poll has a process in it
    assert site.of_rank(EVE, seat=seat) == UNKNOWN


def test_a_spare_is_bound_by_who_parked_it_or_by_its_first_run() -> None:
    site = Site()
    assert (site.of_spare(BOB), site.of_spare(ROOT, seat=Seat(slot_of="lm"))) == ("zeta", "default")
    site.records.take(parse("plan", {"tenant": "acme", "plan": {"id": site.plan.id}}))
    assert site.of_spare(ROOT) == ""
    site.records.take(parse("run", {"plan": site.plan.id}))
    assert (site.of_spare(ROOT), site.of_spare(ROOT, session="next")) == ("acme", "")


@pytest.mark.parametrize("start", ['# ours\n[[tenant]]\nname = "z"  # kept', 'tenant = [{name = "z"}]'])
def test_any_series_of_changes_reads_back_and_nothing_has_two_tenants(tmp_path: Path, start: str) -> None:
    chance, home, owners = random.Random(2), Home.at(tmp_path), {}
    home.tenants_file.write_text(start)
    for _ in range(150):
        name, kind, drop = chance.choice("ab"), chance.choice(KINDS), chance.random() < 0.3
        word = chance.choice(["x1", "x2", "x3" if kind == "nodes" else 'é\\"#'])
        before, verb = load_tenants(home), chance.choice(["add", "add", "remove", *["change"] * 6])
        request = TenantRequest(name=name, gate=Gate(who="ann"), lists={kind: [word]}, drop=drop)
        fits = verb == "remove" or owners.get((kind, word), None if drop else name) == name
        if not fits or (verb == "add") == (name in before.by_name):
            with pytest.raises(Refused):
                changed(before, verb, request)
            continue
        home.tenants_file.write_text(edited(home, before, changed(before, verb, request)))
        if verb == "remove":
            owners = {key: owner for key, owner in owners.items() if owner != name}
        elif drop:
            del owners[kind, word]
        else:
            owners[kind, word] = name
        now = load_tenants(home).by_name.values()
        assert {(k, w): t.name for t in now for k in KINDS for w in t.members(k)} == owners
    assert home.tenants_file.read_text().startswith(start if "#" in start else '[[tenant]]\nname = "z"')


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ('name = "a"', "more than once"),
        ('name = "b"\nusers = "bob, ann"', "line 6.*both a and b"),
        ('name = "../b"', "invalid tenant name"),
        ('name = "rehearsal"', "reserved"),
        ('name = "b"\nusers = ["b b"]', "exact names"),
        ('name = "b"\nuser = ["bob"]', "users"),
        ('name = "b"\nracks = ["r*"]', "exact names"),
        ('name = "b"\nnodes = "n[1-"', "hostlist"),
    ],
)
def test_a_mistake_in_the_file_is_an_error(tmp_path: Path, text: str, why: str) -> None:
    home = Home.at(tmp_path)
    home.tenants_file.write_text(f'[[tenant]]\nname = "a"\nusers = ["ann"]\n[[tenant]]\n{text}\n')
    with pytest.raises(ConfigError, match=why):
        load_tenants(home)


def test_only_accounts_ignore_case_and_only_a_listed_tenant_is_restored_from() -> None:
    tenants = Tenants(
        [Tenant(name="a", users=["Ann"], accounts=["Ml"], restores_from=["b"]), Tenant(name="b")]
    )
    asked = (("users", "Ann"), ("users", "ann"), ("accounts", "mL"))
    assert [tenants.owner(*one) for one in asked] == ["a", "", "a"]
    assert [a + b for a in "abc" for b in "abc" if tenants.may_restore(a, b)] == ["aa", "ab", "bb", "cc"]


def test_a_label_goes_with_the_last_tenant() -> None:
    site, member = Site(), FleetNode(name="n4", url="")
    owned = site.tenancy._poll.nodes["n4"] = site.node(ranks=[rank(0, owner=BOB)])
    assert (bool(owned.guests_barred), site.node("n4", "r2").guests_barred) == (True, "")
    asked = (("lm", "n4"), ("", "n4"), ("other", "n4"), ("", "n9"))
    assert [site.records.tenant_of(*one) for one in asked] == ["zeta", "acme", UNKNOWN, ""]
    site.tenancy.define(Tenants(), Policy())
    assert site.tenancy.labelled(member, owned).tenant == site.tenancy.of_job("lm") == ""


def test_a_pooled_spare_serves_anybody_and_a_lent_one_its_job() -> None:
    site = Site(Tenants([Tenant(name="acme", users=["alice", "root"]), Tenant(name="zeta", users=["bob"])]))
    site.tenancy._poll.nodes["n1"] = site.node("n1", ranks=[rank(0, owner=BOB)])
    assert site.of_spare(EVE) == site.of_spare(ROOT) == site.of_spare(ALICE, seat=Seat(pool=True)) == ""
    assert site.of_spare(ALICE, seat=Seat(lent_by="other", lent_to="lm")) == "zeta"
    assert site.of_spare(ALICE, seat=Seat(lent_by="other", lent_to="ended")) == "acme"
    assert site.of_rank(ALICE, job="rehearsal-0123abcd.swap") == REHEARSAL


def test_a_moved_rank_keeps_its_tenant_where_nothing_else_tells() -> None:
    site = Site()
    site.records.served["n4", "s0"] = "acme"
    assert (site.of_rank(EVE), site.of_rank(BOB)) == ("acme", "zeta")
    assert site.of_rank(BOB, seat=Seat(allocation="7")) == "acme"
    assert site.of_rank(BOB, "n5", seat=Seat(allocation="7")) == UNKNOWN


def test_slurm_is_asked_at_once_about_a_new_job_and_only_now_and_then_about_an_unknown_one(
    monkeypatch,
) -> None:
    site, clock, asked, listed = Site(), SimpleNamespace(now_s=100.0), [], []
    tenancy, poll = site.tenancy, site.tenancy._poll

    async def jobs():
        asked.append(clock.now_s)
        return listed

    def runs(number: str) -> None:
        poll._members["n4"] = FleetNode(name="n4", url="")
        poll.nodes["n4"] = site.node(ranks=[rank(0, owner=ALICE, seat=Seat(allocation=number))])

    async def ticks(*times_s: float) -> None:
        for clock.now_s in times_s:
            await tenancy.tick()
            await asyncio.sleep(0)

    async def story() -> None:
        runs("6")
        await ticks(100, 101, 116)
        runs("7")
        await ticks(117)
        assert (asked, tenancy.of_job("lm")) == ([100, 116, 117], UNKNOWN)
        job = SlurmJob(id=7, name="", user="", state="", nodes=["n4"], priority=0, end_unix_s=0, user_id=1)
        listed.append(replace(job, account="physics"))
        assert not await tenancy.settle("other", "n4")
        assert await tenancy.settle("", "n4")
        assert (tenancy.of_job("lm"), await tenancy.settle("lm")) == ("zeta", False)
        await ticks(200)
        tenancy.define(Tenants([Tenant(name="acme")]), Policy())
        poll.nodes["n4"] = site.node(ranks=[rank(0, owner=None, seat=Seat(allocation="8"))])
        await ticks(300)
        assert not await tenancy.settle("lm")
        assert asked == [100, 116, 117, 117]

    module = "gridctl.control.fleet.tenants.tenancy"
    monkeypatch.setattr(f"{module}.Slurm", lambda _: SimpleNamespace(jobs=jobs))
    poll.clock = SetClock(monotonic_s=lambda: clock.now_s)
    tenancy._slurm = object
    asyncio.run(story())
