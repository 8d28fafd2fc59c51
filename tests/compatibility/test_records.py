"""Every stored record decodes into its struct and is encoded to the same bytes."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.common.journal import Journal, Record, read, segments
from gridctl.assess.decide import Choice
from gridctl.demo.simulation import past
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model import records
from gridctl.model.health.findings import Decision, Finding
from gridctl.model.plans import Gate, Plan
from gridctl.runbook.engine.gates import digest
from support import archives

#: A cluster's journal is encrypted in its database; `test_cluster.py` opens it.
ARCHIVES = sorted(path for path in Path(__file__).parent.glob("*/*.tar.gz") if path.name != "cluster.tar.gz")
#: Keys that are declared elsewhere, or are details of one action.
CARRIED = {
    "finding": set(Finding.__struct_fields__),
    "decision": {*Decision.__struct_fields__, *Choice.__struct_fields__, "p_24h", "basis"},
    "gate": set(Gate.__struct_fields__),
    "checkpoint": {"parent", "slowest"},
    "note": {"term"},
    "notice": {"incidents", "escalation", "page", "news", "message_id"},
    "audit": {"target", "serials", "serial", "from", "match", "until_unix_s", "repaired"},
}
#: What the archives lack, as releases that wrote dicts have stored it: a kind, then its data.
LITERALS = """
notice {"escalation":0,"event":"opened","incident":"i1","incidents":["i1"],"message_id":"m","news":[],
    "page":0,"receiver":"pager","route":"r","state":"sent","text":"sent","thread":"i1"}
note {"sending":{"escalation":0,"event":"acked","incidents":["i1"],"message_id":"m","news":[],"page":0,
    "receiver":"pager","route":"r","thread":"i1"},"text":"sending"}
note {"incident":"i1","job":"lm","ladder":{"event":"trouble","trouble":{"kind":"lost","node":"n1",
    "since_unix_s":1.0,"text":"gone"}},"node":"n1","text":"gone"}
note {"incident":"i1","text":"plan p1 is withdrawn: late","withdrawn_plan":"p1"}
note {"incident":"i1","key":["unarmed","p2"],"text":"operator needed","unarmed_plan":"p2"}
note {"accused":"","concludes":true,"incident":"i1","job":"lm","node":"n1","run":"r1","text":"no node"}
note {"detail":null,"handover":"h1","incident":"i1","key":["phase","h1",null,"cut",1.0],"node":"n1",
    "phase":"cut","rank":0,"role":null,"run":"r1","session":null,"t_unix_s":1.0}
audit {"binding":{"attestation_key":"YQ==","certificate":"Yg==","endorsement_key":"e","intermediates":[],
    "node":"n1"},"node":"n1","text":"endorsement key e","what":"tpm-bound"}
audit {"changed_pcrs":[],"code":"","node":"n1","reference":"","sha256":"","state":"attested","text":"",
    "what":"attestation-changed"}
audit {"changed_pcrs":[7],"code":"pcrs","incident":"","mode":"require","node":"n2","public_keys":[],
    "run":"r1","sha256":"","state":"failed","text":"n2 is refused","what":"attestation","who":"ann"}
audit {"id":"","incident":"i1","run":"r1","text":"no other spare","what":"next-spare","who":"policy"}
audit {"node":"n3","reason":"new board","value":"endorsement key e","what":"tpm-forgotten","who":"ann"}
audit {"node":"","state":"on","text":"on","what":"pool","who":"policy"}
audit {"node":"n1","slots":[],"state":"ended","text":"none is left","what":"pool","who":"policy"}
audit {"node":"n2","state":"test","test":"m1","text":"it has come back","what":"pool","who":"policy"}
audit {"missed":["n2"],"refused":[],"scope":"fleet","what":"relayed"}
audit {"incident":"","node":"n1","reason":"drained","scheduler":"Slurm","state":"begun","text":"waits",
    "what":"drain-wait","who":"policy"}
audit {"drain":"gridctl: hot","incident":"","node":"n1","reason":"hot","state":"done","text":"drained",
    "what":"slurm-drain","who":"ann"}
audit {"stage":"","text":"[rollout] was removed from policy.toml","what":"rollout","who":"policy"}
audit {"bytes":0,"file":"/e.tar.gz","id":"e1","incident":"i1","node":"n1","sha256":"0","state":"collected",
    "taken_unix_s":1.0,"text":"collected","what":"evidence","who":"ann"}
audit {"approval":{"id":"a1"},"text":"a1 for ann","what":"approve","who":"bob"}
"""


def check_journal(folder: Path, copy: Path) -> None:
    stored = list(read(folder))
    times = (record.t_unix_s for record in stored)
    with Journal(copy, lambda: next(times)) as journal:
        for record in stored:
            journal.append(record.kind, record.actor, typed(record).stored())
    assert stored
    assert [path.read_bytes() for path in segments(copy)] == [path.read_bytes() for path in segments(folder)]


def journal_of(archive: Path, into: Path) -> Path:
    is_of_job = archive.parent.name == "job_folder"
    folder = ".gridctl/jobs/train/controller/journal" if is_of_job else "operator/journal"
    archives.unpack(archive, into, prefix=folder)
    return into / folder


def typed(record: Record) -> records.RecordData:
    found = records.parse(record.kind, record.data)
    assert record.kind == found.KIND
    assert found.rest.keys() <= CARRIED.get(record.kind, set())
    assert records.is_well_formed(record.kind, record.data)
    checked = msgspec.convert(record.data, type(found))  # raises unless the declared types hold
    return msgspec.structs.replace(checked, rest=found.rest)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_the_journal_of_a_release_is_written_again_byte_for_byte(archive: Path, tmp_path: Path) -> None:
    check_journal(journal_of(archive, tmp_path), tmp_path / "copy")


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_the_plans_of_a_release_have_the_digests_that_were_confirmed(archive: Path, tmp_path: Path) -> None:
    stored = [record.data["plan"] for record in read(journal_of(archive, tmp_path)) if record.kind == "plan"]
    plans = msgspec.convert(stored, list[Plan])
    assert plans
    assert [(plan.id, plan.runbook) for plan in plans if digest(plan) != plan.digest] == []


def test_the_simulated_past_is_written_again_byte_for_byte(tmp_path: Path) -> None:
    past.write(tmp_path / "journal", 1.8e9)
    check_journal(tmp_path / "journal", tmp_path / "copy")


def test_the_other_kinds_are_written_again_byte_for_byte_and_folded(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    with Journal(home.journal) as journal:
        for line in LITERALS.replace("\n    ", "").strip().splitlines():
            kind, _, data = line.partition(" ")
            journal.append(kind, "old", json.loads(data))
    check_journal(home.journal, tmp_path / "copy")
    state = JournalState(home, "new")
    state.close()
    assert state.notifications.paged == {"i1": {"pager"}}
    assert len(state.notifications.begun) == 1
    assert state.recoveries.open["lm"].fault.kind == "lost"
    assert state.attestations.bindings.keys() == {"n1"}
    assert state.attestations.verdicts == {"n1": ["", "", []]}
    assert state.attestations.failed == {"r1": {"n2"}}
    assert state.maintenance.pool_slots == {"n1": []}
    assert state.maintenance.pool_tests["n2"][1] == "m1"
    assert state.missed == {"fleet": {"n2"}}
    assert (state.waiting_drains.by_node.keys(), state.waiting_drains.withdrawn.keys()) == ({"n1"}, {"p1"})
    assert state.drains.get("Slurm", "n1").drain == "gridctl: hot"
    assert state.approvals.keys() == {"a1"}


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        ("of-a-later-release", {"job": "lm", "rest": 1, "new": [None]}),
        ("audit", {"what": "slurm-signal", "node": None}),
        ("audit", {"what": "quarantine", "node": "n1", "case": None}),
        ("audit", {"what": ["odd"], "text": 7}),
        ("plan", {"plan": {}}),
        ("plan", {"plan": {}, "gpu_power_w": None}),
        ("step", {"run": "r1", "values": [], "code": ""}),
    ],
)
def test_unknown_null_empty_and_missing_keys_are_kept_as_they_are(kind: str, data: dict[str, Any]) -> None:
    assert records.parse(kind, data).stored() == data


def test_a_missing_field_fails_only_its_reader() -> None:
    lease = records.LeaseRecord.read({"granted": ["n1"]})
    assert lease.granted == ["n1"]
    assert not hasattr(lease, "fence")
    assert not records.is_well_formed("lease", lease.stored())
