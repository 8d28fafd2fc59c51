"""A tenant's share of the journal and of the telemetry, when names and nodes change hands."""

import json
import random
import re
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gridagent.common.journal import Journal, Record
from gridagent.wire import Protection
from gridctl.control.api.limited.tenant_view import TenantView
from gridctl.control.fleet.polling.inventory import journal_facts
from gridctl.history import History, HistoryError
from gridctl.history.query.limited import LimitedHistory
from gridctl.history.storage.tables import view_statements
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.journal.tenant_share import AFFECTED, OWN, SEEN, TenantShare
from gridctl.model.fleet import Node, spares
from gridctl.model.records import parse
from gridctl.model.security.masking import masked
from gridctl.model.security.tenants import UNKNOWN, Tenant, Tenants
from support.samples.runbook_world import node, rank, spare, status
from support.services.nights import Night

TENANTS = Tenants([Tenant(name="a", nodes="na"), Tenant(name="b", nodes="nb")])
SITE = Tenants([Tenant(name="acme", nodes="n1"), Tenant(name="zeta", nodes="n2")])
VIEWS = [name for name, statement in view_statements().items() if "CREATE VIEW" in statement]


def facts(node: str, **jobs: str) -> dict[str, Any]:
    about = {"node": node, "tenant": TENANTS.of_node(node, "")}
    return about | {"jobs": {job: [0] for job in jobs}, "job_tenants": jobs}


def shown(share: TenantShare, kind: str, data: dict[str, Any]) -> dict[str, Any] | None:
    found = share.take(Record(seq=1, t_unix_s=1.0, kind=kind, actor="", data=data, prev="", hash=""))
    return found and found.data


@pytest.mark.parametrize("seed", range(20))
def test_a_record_stays_with_the_tenant_whose_job_had_the_name(seed: int) -> None:
    rng, share = random.Random(seed), TenantShare("a", TENANTS)
    for n in range(30):
        tenant, job, node = rng.choice("ab?"), rng.choice(["llm", "vit"]), rng.choice(["na", "nb", "shared"])
        seen = shown(share, "facts", facts(node, **{job: tenant}))
        assert bool(seen and seen["jobs"]) == (tenant == "a")
        shown(share, "incident", {"incident": f"hw{n}", "node": node, "tenant": TENANTS.of_node(node, "")})
        about = {"incident": rng.choice([f"i{n}", f"hw{n}"])}
        for kind, data in (
            ("incident", {"incident": f"i{n}", "node": node, "job": job, "tenant": tenant}),
            ("finding", {**about, "node": node, "job": job}),
            ("plan", {**about, "tenant": tenant, "plan": {"id": f"p{n}", "job": job}}),
            ("run", {**about, "plan": f"p{n}", "run": f"r{n}", "job": job}),
            ("step", {**about, "run": f"r{n}"}),
            ("checkpoint", {"job": job}),
            ("audit", {"what": "checkpoint-restore", "id": job, "run": f"c{n}"}),
            ("exposure", {"job": job, "run": f"c{n}"}),
            ("audit", {"what": "key-release", "tenant": tenant, "exposes": [{"run": f"k{n}"}]}),
            ("exposure", {"job": job, "run": f"k{n}"}),
            ("audit", {"what": "freeze", "scope": job}),
        ):
            assert bool(shown(share, kind, data)) == (tenant == "a"), (kind, data)
        assert shown(share, "audit", {"what": "added-later", "node": node}) is None
        assert shown(share, "added-later", {**about, "node": node}) is None
        shown(share, "facts", facts(node))


def test_a_name_that_two_tenants_use_at_once_is_nobodys() -> None:
    share = TenantShare("a", TENANTS)
    owned = []
    for now in (facts("na", llm="a"), facts("nb", llm="b"), facts("nb")):
        shown(share, "facts", now)
        owned.append(share.owns_job("llm"))
    assert owned == [True, False, True]


@pytest.mark.parametrize(
    ("node", "jobs", "stake"),
    [
        ("na", "", OWN),
        ("nb", "", 0),
        ("nb", "a", SEEN),
        ("s", "a", AFFECTED),
        ("s", "ab", SEEN),
        ("s", "", SEEN),
    ],
)
def test_whose_a_nodes_fault_is(node: str, jobs: str, stake: int) -> None:
    share = TenantShare("a", TENANTS)
    shown(share, "facts", facts(node, **{f"job-{tenant}": tenant for tenant in jobs}))
    shown(share, "incident", {"incident": "i", "node": node, "tenant": TENANTS.of_node(node, "")})
    assert share.incidents == {"i": stake}


def test_only_whole_names_in_sentences_are_masked() -> None:
    data = {"state": "open", "why": ["llm/3, llm@5 and llm-2 wait for llm."], "reason": "ask llm"}
    why = ["[hidden]/3, [hidden]@5 and llm-2 wait for [hidden]."]
    assert masked(data, {"llm", "open"}.__contains__) == data | {"why": why}


def test_telemetry_follows_the_owner_and_damage_closes_the_history(tmp_path: Path) -> None:
    journal, lines = Journal(tmp_path / "journal"), []
    for loss, tenant in enumerate("aba"):
        journal.append("facts", "test", facts("s", llm=tenant))
        lines.append({"t_unix_s": time.time(), "node": "s", "job": "llm", "rank": 0, "loss": loss})
        journal.append("facts", "test", facts("s"))
    for name in ("na", "nb", "s"):
        journal.append("facts", "test", facts(name))
        lines.append({"t_unix_s": time.time(), "node": name, "device": "gpu:0", "v": {"temp_c": 50}})
    journal.close()
    (spool := tmp_path / "steps.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))

    def query(sql: str) -> list[Any]:
        history = LimitedHistory(History(tmp_path / "journal"), TenantShare("a", TENANTS))
        return sorted(row[0] for row in history.query(sql)[1])

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gridctl.history.query.reader.spooled", lambda *_: [spool])
        assert query("SELECT loss FROM progress") == [0, 2]
        assert query("SELECT node FROM samples") == query("SELECT node FROM nodes") == ["na", "s"]
        with pytest.raises(HistoryError, match="Permission"):
            query(f"SELECT * FROM samples, read_text('{spool}')")
    (segment,) = (tmp_path / "journal").glob("*.jsonl")
    segment.write_text(segment.read_text().replace('"llm":"b"', '"llm":"a"'))
    with pytest.raises(HistoryError, match="damaged"):
        query("FROM jobs")


def test_only_its_own_quorum_jobs_are_named() -> None:
    data = facts("shared", llm="a", vit="b") | {"quorum_jobs": ["llm", "vit"]}
    assert (shown(TenantShare("a", TENANTS), "facts", data) or {})["quorum_jobs"] == ["llm"]


def site() -> TenantShare:
    """Tenant a runs llm on all but nb, and b runs vit there and on `both`. Each node has an incident."""
    share = TenantShare("a", TENANTS)
    for now in (
        facts("na", llm="a"),
        facts("nb", vit="b"),
        facts("s", llm="a"),
        facts("both", llm="a", vit="b"),
    ):
        shown(share, "facts", now)
        shown(share, "incident", {"incident": now["node"], "node": now["node"], "tenant": now["tenant"]})
    return share


@pytest.mark.parametrize(
    ("kind", "data", "is_shown"),
    [
        ("finding", {"node": "s"}, True),
        ("finding", {"node": "nb"}, False),
        ("finding", {"incident": "both"}, True),
        ("finding", {"incident": "nb", "node": "s"}, False),
        ("exposure", {"node": "s"}, True),
        ("exposure", {"node": "nb"}, False),
        ("note", {"incident": "s"}, True),
        ("note", {"incident": "both"}, False),
        ("note", {"incident": "na", "sending": {}}, False),
        ("note", {"job": "llm", "rehearsal": "r"}, False),
        ("audit", {"incident": "na", "what": "evidence"}, True),
        ("audit", {"incident": "s", "what": "evidence"}, False),
        ("audit", {"incident": "s", "what": "ack"}, True),
        ("audit", {"what": "cordon", "node": "na"}, True),
        ("audit", {"what": "cordon", "node": "s"}, False),
        ("audit", {"what": "silence", "match": {"tenant": "a"}}, True),
        ("audit", {"what": "silence", "match": {}}, False),
        ("audit", {"what": "invite", "tenant": "a"}, False),
    ],
)
def test_a_record_outside_a_run_goes_by_its_subject(kind, data, is_shown) -> None:
    assert bool(shown(site(), kind, data)) == is_shown


def test_the_grounds_of_a_choice_are_shown_only_where_no_other_job_can_be_in_them() -> None:
    def has_grounds(incident: str, node: str) -> bool:
        choice = {"type": "choice", "incident": incident, "node": node, "why": ["8 ranks"]}
        return shown(share, "decision", choice)["why"] == ["8 ranks"]

    share = site()
    shown(share, "incident", {"incident": "own", "node": "both", "job": "llm", "tenant": "a"})
    assert [has_grounds(*one) for one in (("s", "s"), ("own", "both"), ("both", "both"))] == [
        True,
        True,
        False,
    ]
    shown(share, "facts", facts("both", llm="a"))
    shown(share, "facts", facts("s", llm="a", vit="b"))
    assert [has_grounds(name, name) for name in ("s", "both")] == [False, False]


def test_an_incident_loses_what_points_to_others() -> None:
    share, more = site(), {"reason": "typed", "like": "nb", "follows": "na", "job": "vit", "tenant": "b"}
    assert shown(share, "incident", {"incident": "both", **more}) == {
        "incident": "both",
        "reason": "",
        "follows": "na",
        "job": "",
    }
    own = {"incident": "s", "reason": "typed", "job": "llm", "tenant": "a"}
    assert shown(share, "incident", own) == own


@pytest.mark.parametrize(
    ("opening", "stake"),
    [
        ({"node": "new"}, SEEN),
        ({"node": "nb"}, 0),
        ({"node": "new", "tenant": "b"}, 0),
        ({"node": "x"}, 0),
        ({}, 0),
    ],
)
def test_a_fault_before_its_nodes_facts_is_seen_only_on_a_shared_node(opening, stake) -> None:
    share = TenantShare("a", TENANTS)
    shown(share, "facts", {"node": "x", "tenant": "b"})
    shown(share, "incident", {"incident": "i", **opening})
    assert share.incidents == {"i": stake}


def test_a_name_is_foreign_only_if_it_never_was_theirs_or_a_nodes() -> None:
    share = site()
    shown(share, "facts", facts("nb", s="b", llm="b"))
    shown(share, "incident", {"incident": "i", "job": "bert", "tenant": "a"})
    assert [word for word in ("llm", "vit", "s", "bert", "word") if share.is_foreign(word)] == ["vit"]


def test_a_name_from_another_tenants_incident_is_theirs_only_from_its_arrival() -> None:
    share = TenantShare("a", TENANTS)
    shown(share, "incident", {"incident": "i", "job": "vit", "tenant": "b"})
    shown(share, "facts", facts("na", llm="a", vit="a"))
    assert share.since_unix_s == {"vit": 1.0}


def polled(name: str, *spare_tenants: str, jobs: dict[str, str] | None = None) -> Node:
    """Return a node as the controller has labelled it. `jobs` maps each job there to its tenant."""
    ranks = [
        rank(0, job=job, session=job, protection=Protection(tenant=tenant, tenant_by="its user"))
        for job, tenant in (jobs or {}).items()
    ]
    waiting = [spare(f"{name}-{at}", tenant=tenant) for at, tenant in enumerate(spare_tenants)]
    return node(status(name, ranks=ranks, spares=waiting), tenant=SITE.of_node(name, ""))


def test_no_view_has_more_than_the_lists(tmp_path: Path) -> None:
    nodes = [
        polled("n1", jobs={"llm": "acme"}),
        polled("n2", "", jobs={"zeta-job": "zeta"}),
        polled("n3", "acme", "zeta", jobs={"llm": "acme", "zeta-job": "zeta"}),
        polled("n4", ""),
        polled("n5", "zeta"),
        polled("n6", UNKNOWN),
    ]
    home = Home.at(tmp_path)
    state = JournalState(home, "test")
    journal_facts(state, SimpleNamespace(identities=lambda _: {}), nodes)
    state.write(parse("facts", {"node": "of-an-older-release", "spare": True}))
    for job, tenant, where in (("llm", "acme", "n1"), ("zeta-job", "zeta", "n2")):
        about = {"incident": f"of-{job}", "job": job, "tenant": tenant, "node": where}
        state.write(parse("incident", about | {"state": "open", "kind": "ecc", "title": "a fault"}))
        state.write(parse("note", about | {"text": "n2 belongs to tenant zeta, and runs zeta-job"}))
        Night(state, job).run(f"of-{job}", "hot-swap")
    state.close()

    whole = History(home.journal)
    limited = LimitedHistory(whole, TenantShare("acme", SITE))
    poll = SimpleNamespace(nodes={one.name: one for one in nodes})
    listed = TenantView(home, poll, SimpleNamespace(tenants=SITE), "acme").nodes()
    with_spares = sorted((one.node,) for one in spares(listed))
    assert with_spares == [("n3",), ("n4",)]
    for source in ("spares", "nodes WHERE spare", "node_spans WHERE spare"):
        assert sorted(map(tuple, limited.query(f"SELECT node FROM {source}")[1])) == with_spares
    everything = " UNION ALL ".join(f"SELECT t::TEXT FROM {view} t" for view in ("records", *VIEWS))
    for history, names in ((whole, {"zeta", "n2"}), (limited, set())):
        assert set(re.findall(r"zeta|\bn2\b", str(history.query(everything)[1]))) == names


def test_a_node_that_ran_their_rank_keeps_its_name() -> None:
    share = site()
    assert [word for word in ("na", "nb", "s", "a", "b", "default") if share.is_foreign(word)] == ["nb", "b"]
    shown(share, "facts", facts("nb", llm="a"))
    left = shown(share, "facts", facts("nb") | {"spare": True, "spare_tenants": [""]})
    assert (left["spare"], share.is_foreign("nb")) == (False, False)
