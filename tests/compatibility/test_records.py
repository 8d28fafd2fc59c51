"""Every stored record decodes into its struct and is encoded to the same bytes."""

import tarfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from gridagent.journal import Journal, Record, read, segments
from gridctl.assess.decide import Choice
from gridctl.demo.simulation import past
from gridctl.model import records
from gridctl.model.health.findings import Decision, Finding
from gridctl.model.plans import Gate

#: A cluster's journal is encrypted in its database; `test_cluster.py` opens it.
ARCHIVES = sorted(path for path in Path(__file__).parent.glob("*/*.tar.gz") if path.name != "cluster.tar.gz")
#: Keys that are declared elsewhere, or are details of one action.
CARRIED = {
    "finding": set(Finding.__struct_fields__),
    "decision": {*Decision.__struct_fields__, *Choice.__struct_fields__, "p_24h", "basis"},
    "gate": set(Gate.__struct_fields__),
    "checkpoint": {"parent", "slowest"},
    "audit": {"target", "serials", "serial", "from", "match", "until_unix_s", "repaired"},
}


def check_journal(folder: Path, copy: Path) -> None:
    stored = list(read(folder))
    times = (record.t_unix_s for record in stored)
    with Journal(copy, lambda: next(times)) as journal:
        for record in stored:
            journal.append(record.kind, record.actor, typed(record).stored())
    assert stored
    assert [path.read_bytes() for path in segments(copy)] == [path.read_bytes() for path in segments(folder)]


def typed(record: Record) -> records.RecordData:
    found = records.parse(record.kind, record.data)
    assert record.kind == found.KIND
    assert found.rest.keys() <= CARRIED.get(record.kind, set())
    assert records.is_well_formed(record.kind, record.data)
    checked = msgspec.convert(record.data, type(found))  # raises unless the declared types hold
    return msgspec.structs.replace(checked, rest=found.rest)


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_the_journal_of_a_release_is_written_again_byte_for_byte(archive: Path, tmp_path: Path) -> None:
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, [m for m in tar if m.name.startswith("operator/journal")], filter="data")
    check_journal(tmp_path / "operator/journal", tmp_path / "copy")


def test_the_simulated_past_is_written_again_byte_for_byte(tmp_path: Path) -> None:
    past.write(tmp_path / "journal", 1.8e9)
    check_journal(tmp_path / "journal", tmp_path / "copy")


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
