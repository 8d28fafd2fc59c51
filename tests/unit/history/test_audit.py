"""Any tampering with a journal is detected, and the first bad record is named."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.journal import GENESIS, Journal, read, verify
from gridctl.history.audit.siem import Export, ecs
from gridctl.history.audit.verify import audit
from gridctl.history.storage.compact import HistoryPaths, compact
from gridctl.home import Home
from gridctl.model.policy import Retention
from gridctl.trust import checkpoints
from gridctl.trust.checkpoints import AuditKey, append, is_valid

RECORDS = 24
SEGMENT_BYTES = 1500
KEY = AuditKey("lab", Ed25519PrivateKey.from_private_bytes(b"k" * 32))
OTHER = AuditKey("lab", Ed25519PrivateKey.from_private_bytes(b"o" * 32))


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A journal of several segments, with a signature of its last record beside it."""
    folder = tmp_path_factory.mktemp("whole") / "journal"
    clock = iter(range(1000, 2000))
    with Journal(folder, lambda: float(next(clock)), segment_bytes=SEGMENT_BYTES) as log:
        for number in range(RECORDS):
            log.append("step", "x", {"number": number, "filler": "y" * (number * 37 % 90)})
        append(folder.parent / "checkpoints.jsonl", KEY.sign(log.last_seq, log.head, 5.0))
    return folder


@pytest.fixture
def journal(whole: Path, tmp_path: Path) -> Path:
    shutil.copytree(whole.parent, tmp_path / "copy")
    return tmp_path / "copy" / "journal"


class Lines:
    """The lines of all segments of a journal, to modify and write back."""

    def __init__(self, journal: Path) -> None:
        self.paths = sorted(journal.glob("*.jsonl"))
        self.lines = [line for path in self.paths for line in path.read_bytes().splitlines(keepends=True)]
        self._counts = [path.read_bytes().count(b"\n") for path in self.paths]

    def borders(self) -> list[int]:
        """The first record of each segment but the first."""
        return [sum(self._counts[:n]) + 1 for n in range(1, len(self._counts))]

    def put(self, lines: list[bytes]) -> None:
        """Write the lines back with the same number per segment; any excess goes into the last."""
        for number, path in enumerate(self.paths):
            last = number == len(self.paths) - 1
            some, lines = (
                (lines, []) if last else (lines[: self._counts[number]], lines[self._counts[number] :])
            )
            path.write_bytes(b"".join(some))


Change = Callable[[list[bytes], int], list[bytes]]


def altered(line: bytes) -> bytes:
    return line.replace(b'"number":', b'"number":1')


CHANGES: dict[str, Change] = {
    "change": lambda lines, at: [*lines[: at - 1], altered(lines[at - 1]), *lines[at:]],
    "drop": lambda lines, at: [*lines[: at - 1], *lines[at:]],
    "insert": lambda lines, at: [*lines[: at - 1], lines[(at + 5) % RECORDS], *lines[at - 1 :]],
    "repeat": lambda lines, at: [*lines[: at - 1], lines[at - 2], *lines[at - 1 :]],
    "swap": lambda lines, at: [*lines[: at - 1], lines[at], lines[at - 1], *lines[at + 1 :]],
    "truncate": lambda lines, at: lines[: at - 1],
    "garbage": lambda lines, at: [*lines[: at - 1], b"\xff{[\n", *lines[at:]],
    "empty line": lambda lines, at: [*lines[: at - 1], b"\n", *lines[at - 1 :]],
}


@pytest.mark.parametrize("kind", CHANGES)
def test_the_first_bad_record_is_named(journal: Path, kind: str) -> None:
    lines = Lines(journal)
    before = list(lines.lines)
    places = {2, 12, RECORDS - 1, *lines.borders()}
    if kind not in ("repeat",):
        places.add(1)
    if kind != "swap":
        places.add(RECORDS)
    for at in sorted(places):
        lines.put(CHANGES[kind](before, at))
        found = audit(journal, [journal.parent / "checkpoints.jsonl"])
        assert (found.ok, found.first_bad) == (False, at), (kind, at, found.what)
        assert found.what
    lines.put(before)
    assert audit(journal, [journal.parent / "checkpoints.jsonl"]).ok


def test_a_truncation_is_detected_only_with_a_signature(journal: Path) -> None:
    lines = Lines(journal)
    lines.put(lines.lines[:-3])
    alone = audit(journal, [])
    assert (alone.ok, alone.records) == (True, RECORDS - 3)
    assert "no signature found: a truncation would not be detected" in alone.notes
    found = audit(journal, [journal.parent / "checkpoints.jsonl"])
    assert (found.ok, found.first_bad) == (False, RECORDS - 2)
    assert f"records {RECORDS - 2} to {RECORDS} are missing at the end" in found.what


@pytest.mark.parametrize("gone", [3, RECORDS])
def test_missing_archived_records_are_detected_without_a_key(journal: Path, gone: int) -> None:
    compact(HistoryPaths.for_home(Home.at(journal.parent), Retention()), Retention())
    assert audit(journal, []).ok
    lines = Lines(journal)
    lines.put(lines.lines[:-gone])
    found = audit(journal, [])
    assert (found.ok, found.first_bad) == (False, RECORDS + 1 - gone)
    assert f"records {RECORDS + 1 - gone} to {RECORDS} are missing at the end: the archive" in found.what
    shutil.rmtree(journal)
    with Journal(journal, lambda: 1000.0) as log:
        for number in range(RECORDS + 5):
            log.append("step", "x", {"number": number})
    found = audit(journal, [])
    assert (found.ok, found.first_bad) == (False, RECORDS)


@pytest.mark.parametrize("gone", ["first", "middle", "last", "all"])
def test_a_segment_that_is_gone(journal: Path, gone: str) -> None:
    paths = Lines(journal).paths
    borders = [1, *Lines(journal).borders()]
    number = {"first": 0, "middle": len(paths) // 2, "last": len(paths) - 1, "all": 0}[gone]
    for path in paths if gone == "all" else [paths[number]]:
        path.unlink()
    found = audit(journal, [journal.parent / "checkpoints.jsonl"])
    assert (found.ok, found.first_bad) == (False, borders[number])


def test_a_forged_chain_does_not_match_the_signature(journal: Path) -> None:
    shutil.rmtree(journal)
    with Journal(journal, lambda: 1000.0) as log:
        for number in range(RECORDS + 5):
            log.append("step", "x", {"number": number})
    assert verify(journal).ok
    found = audit(journal, [journal.parent / "checkpoints.jsonl"])
    assert (found.ok, found.first_bad) == (False, RECORDS)


def test_only_the_given_key_counts(journal: Path) -> None:
    file = journal.parent / "checkpoints.jsonl"
    forged = OTHER.sign(3, "0" * 64, 7.0)
    assert is_valid(forged)
    assert not is_valid(forged, KEY.public)
    assert not is_valid(msgspec.structs.replace(forged, seq=4)), "another number"
    assert not is_valid(msgspec.structs.replace(forged, public=KEY.public)), "in another name"
    append(file, forged)
    assert audit(journal, [file]).first_bad == 3
    found = audit(journal, [file], KEY.public)
    assert (found.ok, found.checkpoints, found.covered_seq, found.keys) == (True, 1, RECORDS, [KEY.id])
    assert any("ignored: invalid or by another key" in note for note in found.notes)
    nobody = AuditKey("lab", Ed25519PrivateKey.from_private_bytes(b"n" * 32))
    assert "no signature by the given key" in " ".join(audit(journal, [file], nobody.public).notes)


def test_a_signature_by_another_key_does_not_hide_a_genuine_one(journal: Path) -> None:
    """A forger can sign the forged chain too, but the genuine signature still contradicts it."""
    lines = Lines(journal)
    with Journal(journal.parent / "forged") as log:
        for number in range(RECORDS):
            log.append("step", "x", {"number": -number})
        head = log.head
    for path in lines.paths:
        path.unlink()
    shutil.copy(journal.parent / "forged" / "00000001.jsonl", journal)
    file = journal.parent / "checkpoints.jsonl"
    for t_unix_s in range(8):  # whatever comes first among signatures
        append(file, OTHER.sign(RECORDS, head, float(t_unix_s)))
    found = audit(journal, [file])
    assert (found.ok, found.first_bad) == (False, RECORDS)
    assert audit(journal, [file], OTHER.public).ok


def test_a_forged_copy_of_a_signature_does_not_hide_the_original(journal: Path) -> None:
    """The copy may be in a file that is read later, or in the journal itself."""
    file = journal.parent / "checkpoints.jsonl"
    (genuine,) = checkpoints.read(file)[0]
    forged = msgspec.structs.replace(genuine, seq=RECORDS - 2)
    append(file, forged)
    lines = Lines(journal)
    lines.put(lines.lines[: RECORDS - 2])
    with Journal(journal) as log:
        log.append("audit", "x", {"what": "checkpoint", **msgspec.to_builtins(forged)})
    for public in ("", KEY.public):
        assert audit(journal, [file], public).first_bad == RECORDS


def test_a_signature_of_an_empty_journal_contradicts_nothing(journal: Path) -> None:
    file = journal.parent / "checkpoints.jsonl"
    append(file, KEY.sign(0, GENESIS, 1.0))
    assert audit(journal, [file]).ok
    empty = journal.parent / "empty"
    empty.mkdir()
    assert audit(empty, [file]).first_bad == 1, "the other signature covers records"
    append(file, KEY.sign(0, "a" * 64, 1.0))
    assert not audit(journal, [file]).ok


def test_a_torn_line_costs_one_signature(journal: Path) -> None:
    file = journal.parent / "checkpoints.jsonl"
    whole = file.read_bytes()
    file.write_bytes(whole[:-40])
    append(file, KEY.sign(3, next(r.hash for r in read(journal) if r.seq == 3), 6.0))
    found = audit(journal, [file])
    assert (found.ok, found.checkpoints, found.covered_seq) == (True, 1, 3)
    assert "1 malformed signature line" in found.notes


def test_a_signature_file_that_is_not_a_regular_file_does_not_block(journal: Path) -> None:
    for number, put in enumerate((os.mkfifo, os.mkdir)):
        path = journal.parent / str(number)
        put(path)
        with pytest.raises(OSError, match=r"not a regular file|Is a directory"):
            append(path, KEY.sign(1, "a" * 64, 6.0))


def test_harmless_anomalies_are_notes(tmp_path: Path) -> None:
    clock = iter([1000.0, 900.0, 901.0, 9_000_000.0])
    journal = tmp_path / "journal"
    with Journal(journal, lambda: next(clock)) as log:
        for number in range(4):
            log.append("step", "x", {"number": number})
    (journal / "notes.txt").write_text("mine")
    with (journal / "00000001.jsonl").open("ab") as file:
        file.write(b'{"seq":5,"t_un')
    found = audit(journal, [])
    assert (found.ok, found.records) == (True, 4)
    notes = " ".join(found.notes)
    for word in ("incomplete last line (14 bytes)", "went back at record 2", "before record 4", "notes.txt"):
        assert word in notes


@given(st.data())
def test_any_byte_that_is_changed_is_found(
    whole: Path, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    folder = tmp_path_factory.mktemp("fuzz")
    shutil.copytree(whole.parent, folder / "copy")
    journal = folder / "copy" / "journal"
    path = data.draw(st.sampled_from(sorted(journal.glob("*.jsonl"))))
    content = bytearray(path.read_bytes())
    at = data.draw(st.integers(0, len(content) - 1))
    before = content[at]
    content[at] = data.draw(st.integers(0, 255).filter(lambda value: value != before))
    path.write_bytes(content)
    found = audit(journal, [journal.parent / "checkpoints.jsonl"])
    whole_lines = b"".join(p.read_bytes() for p in sorted(journal.glob("*.jsonl"))[: int(path.stem) - 1])
    expected = whole_lines.count(b"\n") + bytes(content[:at]).count(b"\n") + 1
    assert (found.ok, found.first_bad) == (False, expected)
    shutil.rmtree(folder)


@given(st.binary(max_size=300))
def test_arbitrary_bytes_cause_no_crash(tmp_path_factory: pytest.TempPathFactory, content: bytes) -> None:
    folder = tmp_path_factory.mktemp("bytes")
    journal = folder / "journal"
    journal.mkdir()
    (journal / "00000001.jsonl").write_bytes(content)
    (folder / "checkpoints.jsonl").write_bytes(content)
    found = audit(journal, [folder / "checkpoints.jsonl"])
    assert found.records == 0


def test_records_have_ecs_names(journal: Path) -> None:
    records = list(read(journal))
    first = ecs(records[0])
    assert first["@timestamp"] == "1970-01-01T00:16:40.000000Z"
    assert (first["event"]["sequence"], first["event"]["hash"]) == (1, records[0].hash)
    gate = msgspec.structs.replace(
        records[0], kind="gate", data={"who": "ann", "reason": "it burns", "plan": "p-1", "node": "n1"}
    )
    found = ecs(gate)
    assert (found["user"]["name"], found["event"]["reason"], found["host"]["name"]) == (
        "ann",
        "it burns",
        "n1",
    )
    assert found["event"]["type"] == ["allowed"]
    assert "original" not in found["event"], "absent fields are omitted"
    seen = msgspec.structs.replace(records[0], kind="finding", data={"why": ["x"], "raw": ["one", "two"]})
    assert ecs(seen)["event"]["original"] == "one\ntwo"
    odd = msgspec.structs.replace(records[0], t_unix_s=1e300, data={"plan": 5, "why": "x", "granted": 3})
    assert ecs(odd)["related"]["hosts"] == []


def test_a_cutover_is_exported_with_its_initiator_and_hosts(tmp_path: Path) -> None:
    with Journal(tmp_path) as journal:
        journal.append("plan", "c", {"plan": {"id": "p", "node": "a", "members": [{"node": "s"}]}})
        journal.append("run", "c", {"run": "r", "plan": "p", "who": "ann"})
        journal.append("step", "c", {"run": "r", "step": "cut", "state": "done"})
    *_, cut = map(Export().ecs, read(tmp_path))
    assert cut["related"] == {"hosts": ["a", "s"], "user": ["ann"]}
