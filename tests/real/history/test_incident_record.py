"""A recording extracted from an incident, and its replay with `gridctl replay`."""

import hashlib
import io
import tarfile
from pathlib import Path
from typing import Any

import duckdb
import msgspec
import pytest

from gridagent.common.journal import Journal
from gridagent.wire import StreamRecord
from gridctl.cli.commands.tui import open_player
from gridctl.cli.exits import Exit
from gridctl.history import History
from gridctl.history.report.derive import report
from gridctl.history.report.excerpt import excerpt
from gridctl.history.report.source import read
from gridctl.home import Home
from gridctl.ports.archive import ArchiveMismatch, spooled
from gridctl.ports.recording.reader import Recording
from support.fleets.command_line import gridctl
from support.samples.incident_story import INCIDENT, LINE, NOW, RAW, STORY, write

SAMPLES = (
    "t_unix_s DOUBLE, span_s DOUBLE, node VARCHAR, device VARCHAR, metric VARCHAR, value DOUBLE, low DOUBLE, "
)
SAMPLES += "high DOUBLE, last DOUBLE, n BIGINT"
PROGRESS = (
    "t_unix_s DOUBLE, node VARCHAR, job VARCHAR, rank BIGINT, epoch BIGINT, step BIGINT, step_s DOUBLE, "
)
PROGRESS += "loss DOUBLE, grad_norm DOUBLE"


class Measured(History):
    """A history with telemetry: the two tables of its views, in a separate database."""

    def __init__(self, journal: Path) -> None:
        super().__init__(journal)
        self._tables = duckdb.connect(":memory:")
        self._tables.execute(f"CREATE TABLE samples ({SAMPLES}); CREATE TABLE progress ({PROGRESS})")

    def add(self, table: str, rows: list[tuple[Any, ...]]) -> None:
        self._tables.executemany(f"INSERT INTO {table} VALUES ({', '.join('?' * len(rows[0]))})", rows)

    def query(self, sql: str) -> tuple[list[str], list[tuple[Any, ...]]]:
        if " FROM samples" not in sql and " FROM progress" not in sql:
            return super().query(sql)
        found = self._tables.execute(sql)
        return [column[0] for column in found.description or ()], found.fetchall()


@pytest.fixture
def history(tmp_path: Path) -> Measured:
    write(tmp_path / "journal")
    made = Measured(tmp_path / "journal")
    made.add(
        "samples",
        [
            (NOW + t, 1.0, node, "gpu:3", metric, 60.0 + t, 60.0 + t, 60.0 + t, 60.0 + t, 1)
            for t in range(-30, 30)
            for node in ("n1", "n2", "n9")
            for metric in ("temp_c", "ecc_dbe_total", "power_w")
        ],
    )
    losses = [2.0 - step / 100 for step in range(100)]
    made.add(
        "progress",
        [
            (
                NOW - 40 + step,
                f"n{rank + 1}",
                "lm",
                rank,
                0,
                step,
                0.1,
                losses[step] if step != 61 else None,
                1.0,
            )
            for step in range(100)
            for rank in range(3)
        ],
    )
    return made


@pytest.mark.quick
def test_telemetry_that_is_kept_is_in_the_report(history: Measured) -> None:
    made = report(read(history, INCIDENT))
    loss, step_s, temperature, errors = made.plots
    assert [line.name for line in loss.series] == ["rank 0", "rank 1", "rank 2"]
    assert [line.name for line in temperature.series] == ["gpu:3 temp_c"]
    assert [line.name for line in errors.series] == ["gpu:3 ecc_dbe_total"]
    assert step_s.series
    assert len(temperature.series[0].points) > 10
    beside = {item.step: item for item in made.losses}
    assert sorted(beside) == list(range(55, 65))
    assert beside[59].loss == pytest.approx(2.0 - 0.59)
    assert (beside[59].side, beside[60].side) == ("before", "after")
    assert beside[61].loss is None, "an unreported loss is not made up"


def test_stored_telemetry_of_the_nodes_is_in_the_recording(history: Measured) -> None:
    made = excerpt(history, read(history, INCIDENT), [])
    found = list(made.records)
    assert [node.name for node in made.header.nodes] == ["n1", "n2", "n3"]
    assert made.header.jobs[0].ranks == {"0": "n1", "1": "n2", "2": "n3"}
    samples = [r for r in found if r.kind == "sample" and r.v["v"]]
    assert {r.node for r in samples} == {"n1", "n2"}, "of the job's nodes, and of no other"
    assert samples[0].v["v"].keys() == {"temp_c", "ecc_dbe_total", "power_w"}
    steps = [r for r in found if r.kind == "progress"]
    assert len(steps) == 300
    assert {r.kind for r in found} == {"sample", "progress", "log", "note"}
    assert [r.t_unix_s for r in found] == sorted(r.t_unix_s for r in found)
    assert not any("no samples" in lack or "steps" in lack for lack in made.lacking)


def packed(path: Path, records: list[StreamRecord]) -> str:
    """Write an evidence archive with a spool, and return its digest."""
    content = b"".join(msgspec.json.encode(record) + b"\n" for record in records)
    with tarfile.open(path, "w:gz") as archive:
        entry = tarfile.TarInfo("spool.jsonl")
        entry.size = len(content) + 5
        archive.addfile(entry, io.BytesIO(content + b'{"seq'))
    return hashlib.sha256(path.read_bytes()).hexdigest()


def spool() -> list[StreamRecord]:
    line = {
        "source": "kmsg",
        "line": "NVRM: Xid (PCI:0000:9b:00.0): 48, pid=7, name=python, Double Bit ECC Error",
    }
    entries = [("beat", {"boot": "b", "seq": n}) for n in range(30)] + [("log", line)]
    return [
        StreamRecord(seq=n, boot="b", t_unix_s=NOW - 30 + n, node="n2", kind=kind, v=v)
        for n, (kind, v) in enumerate(entries)
    ]


def test_a_spool_replaces_the_lines_quoted_by_findings(history: Measured, tmp_path: Path) -> None:
    digest = packed(tmp_path / "a.tar.gz", spool())
    entries = spooled(tmp_path / "a.tar.gz", digest)
    assert entries == spool(), "the torn last line is left out"
    with pytest.raises(ArchiveMismatch):
        spooled(tmp_path / "a.tar.gz", "0" * 64)
    found = [r for r in excerpt(history, read(history, INCIDENT), entries).records if r.node == "n2"]
    assert [r.v["line"] for r in found if r.kind == "log"] == [entries[-1].v["line"]]
    assert sum(r.kind == "beat" for r in found) == 30
    inside = [r for r in found if r.kind == "sample" and NOW - 30 <= r.t_unix_s <= NOW]
    assert inside == [], "the spool's period is not included twice"


def test_evidence_is_found_in_a_home_that_was_restored_elsewhere(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    home.evidence.mkdir()
    taken = {"file": str(tmp_path / "lost/a.tar.gz"), "sha256": packed(home.evidence / "a.tar.gz", spool())}
    with Journal(home.journal, lambda: NOW) as log:
        for _, kind, data in STORY:
            log.append(kind, "ctl", data | taken if data.get("what") == "evidence" else data)
    gridctl(tmp_path, "incident", "record", INCIDENT, "--out", str(tmp_path / "cut.jsonl"))
    recording = Recording(tmp_path / "cut.jsonl")
    beats = sum(record.kind == "beat" for record in recording.records())
    recording.close()
    assert beats == 30


def test_replay_repeats_the_original_decision(tmp_path: Path) -> None:
    evidence = tmp_path / "evidence.tar.gz"
    digest = packed(evidence, spool())
    with Journal(tmp_path / "journal", lambda: NOW) as log:
        for _, kind, data in STORY:
            changed = {"file": str(evidence), "sha256": digest} if data.get("what") == "evidence" else {}
            log.append(kind, "ctl", {**data, **changed})
    out = tmp_path / "cut.jsonl.gz"
    stderr = gridctl(tmp_path, "incident", "record", INCIDENT, "--out", str(out)).stderr
    assert "not included: no samples are stored for that period" in stderr
    assert "evidence archive" not in stderr, "it was available"
    again = gridctl(tmp_path, "replay", str(out), "-o", "json").stdout
    decided = [line for line in map(msgspec.json.decode, again.splitlines()) if line["type"] == "decision"]
    assert [(line["node"], line["preempt_job"]) for line in decided] == [("n2", True)]
    player = open_player(Home.at(tmp_path), INCIDENT)  # the console's replay uses the same extraction
    player.seek("end")
    lines = player.listen()
    (row,) = [row for row in (next(lines), next(lines))[-1].nodes if row.name == "n2"]
    assert row.verdict == "faulty"
    player.end()
    assert list(lines) == []
    gridctl(tmp_path, "incident", "record", INCIDENT, "--out", str(out), expect=Exit.USAGE)
    gridctl(tmp_path, "incident", "record", "i-zz", "--out", str(tmp_path / "b.jsonl"), expect=Exit.NOT_FOUND)
    assert not (tmp_path / "b.jsonl").exists()


@pytest.mark.parametrize("raw", [True, False], ids=["raw", "of an earlier version"])
def test_without_evidence_the_lines_of_findings_are_played(tmp_path: Path, raw: bool) -> None:
    with Journal(tmp_path / "journal", lambda: NOW) as log:
        for _, kind, data in STORY:
            log.append(kind, "ctl", {name: item for name, item in data.items() if raw or name != "raw"})
    out = tmp_path / "cut.jsonl"
    stderr = gridctl(tmp_path, "incident", "record", INCIDENT, "--out", str(out)).stderr
    assert "n2-ev-1.tar.gz" in stderr
    recording = Recording(out)
    played = list(recording.records())
    recording.close()
    assert [r.kind for r in played] == ["sample", "note", "log", "note"]
    assert played[2].v["line"] == (RAW if raw else f"NVRM: Xid (PCI:0000:9b:00.0): 48, {LINE}")
    assert out.stat().st_mode & 0o777 == 0o600
    again = gridctl(tmp_path, "replay", str(out), "-o", "json").stdout
    assert '"xid.48"' in again
