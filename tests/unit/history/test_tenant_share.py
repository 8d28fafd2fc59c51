"""A tenant's share of the journal and of the telemetry, when names and nodes change hands."""

import json
import random
import time
from pathlib import Path
from typing import Any

import pytest

from gridagent.journal import Journal, Record
from gridctl.history import History, HistoryError
from gridctl.history.query.limited import LimitedHistory
from gridctl.journal.tenant_share import AFFECTED, OWN, SEEN, TenantShare
from gridctl.model.security.masking import masked
from gridctl.model.security.tenants import Tenant, Tenants

TENANTS = Tenants([Tenant(name="a", nodes="na"), Tenant(name="b", nodes="nb")])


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
    for node in ("na", "nb", "s"):
        journal.append("facts", "test", facts(node))
        lines.append({"t_unix_s": time.time(), "node": node, "device": "gpu:0", "v": {"temp_c": 50}})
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
