"""`gridctl audit` with a real keyring, on a copy on another machine, and against a writer that is killed."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from gridagent.common.journal import Journal, read
from gridctl.history.audit.verify import audit
from gridctl.trust.checkpoints import AuditKey, append
from support.fleets import forkserver
from support.services.secret_service import secret_service

WRITER = """
import sys
from gridagent.common.journal import Journal
log = Journal(sys.argv[1], segment_bytes=100_000)
print(f"opened {log.last_seq} {int(log.repair is not None)}", flush=True)
n = 0
while True:
    n += 1
    record = log.append("step", "writer", {"n": n, "filler": "x" * (n * 7919 % 20_000)})
    print(record.seq, record.hash, flush=True)
"""


@pytest.fixture(scope="module")
def keyring() -> Iterator[dict[str, str]]:
    with secret_service() as environment:
        yield environment


def gridctl(environment: dict[str, str], home: Path, *arguments: str, expect: int = 0) -> str:
    more = {"GRIDCTL_HOME": str(home), "PYTHONPATH": os.pathsep.join(sys.path)}
    done = forkserver.run(list(arguments), environment | more, "")
    assert done.returncode == expect, (arguments, done.stdout, done.stderr)
    return done.stdout


def fill(journal: Path, count: int) -> None:
    with Journal(journal) as log:
        for number in range(count):
            log.append(
                "audit", "x", {"what": "freeze", "who": "ann", "reason": f"number {number}", "scope": "fleet"}
            )


def test_signed_and_verified_on_another_machine(keyring: dict[str, str], tmp_path: Path) -> None:
    home, there = tmp_path / "home", tmp_path / "there"
    fill(home / "journal", 10)
    gridctl(keyring, home, "audit", "key", expect=2)
    gridctl(keyring, home, "audit", "sign")
    public = gridctl(keyring, home, "audit", "key").strip()
    fill(home / "journal", 5)
    gridctl(keyring, home, "audit", "sign")
    assert gridctl(keyring, home, "audit", "key").strip() == public, "the key is created once"
    shutil.copytree(home / "journal", there / "journal")
    shutil.copy(home / "checkpoints.jsonl", there / "given.jsonl")
    bare = {name: text for name, text in os.environ.items() if name != "DBUS_SESSION_BUS_ADDRESS"}
    elsewhere = (
        "audit",
        "verify",
        "--path",
        str(there / "journal"),
        "--checkpoints",
        str(there / "given.jsonl"),
    )
    found = json.loads(gridctl(bare, there, *elsewhere, "--key", public, "-o", "json"))
    assert (found["ok"], found["records"], found["checkpoints"], found["covered_seq"]) == (True, 15, 2, 15)
    (segment,) = (there / "journal").glob("*.jsonl")
    segment.write_bytes(b"".join(segment.read_bytes().splitlines(keepends=True)[:12]))
    found = json.loads(gridctl(bare, there, *elsewhere, "--key", public, "-o", "json", expect=7))
    assert (found["ok"], found["first_bad"]) == (False, 13)
    gridctl(bare, there, "audit", "verify", "--path", str(there / "journal"))
    gridctl(bare, there, "audit", "verify", "--checkpoints", str(there / "none"), expect=2)
    gridctl(
        bare, there, "audit", "verify", "--path", str(home.parent), expect=2
    )  # an empty folder must not verify as "ok"


@pytest.mark.matrix
def test_doctor_reports_whether_the_chain_is_signed(keyring: dict[str, str], tmp_path: Path) -> None:
    def doctor() -> dict[str, tuple[str, str]]:
        checks = json.loads(gridctl(keyring, tmp_path, "doctor", "-o", "json", expect=7))
        return {check["what"]: (check["state"], check["text"]) for check in checks}

    assert "signed" not in doctor(), "there is no journal"
    fill(tmp_path / "journal", 3)
    assert doctor()["signed"] == ("warn", "the journal has never been signed: run `gridctl audit sign`")
    gridctl(keyring, tmp_path, "audit", "sign")
    assert doctor()["signed"] == ("ok", "up to record 3, 0.0 h ago")
    fill(tmp_path / "journal", 5)
    assert doctor()["signed"][0] == "ok", "a controller signs every hour"
    (third,) = (record for record in read(tmp_path / "journal") if record.seq == 3)
    (tmp_path / "checkpoints.jsonl").unlink()
    old = AuditKey("lab", Ed25519PrivateKey.generate()).sign(3, third.hash, time.time() - 5 * 3600)
    append(tmp_path / "checkpoints.jsonl", old)
    append(tmp_path / "checkpoints.jsonl", msgspec.structs.replace(old, t_unix_s=time.time()))
    state, text = doctor()["signed"]
    assert state == "warn"
    assert "5.0 h ago; 4 newer records unsigned" in text, "forgeries are ignored"
    (segment,) = (tmp_path / "journal").glob("*.jsonl")
    segment.write_bytes(b"".join(segment.read_bytes().splitlines(keepends=True)[:2]))
    assert doctor()["journal"][0] == "fail", "the signature covers more records"


def test_without_a_keyring_nothing_is_signed(tmp_path: Path) -> None:
    fill(tmp_path / "journal", 3)
    gridctl(
        dict(os.environ) | {"DBUS_SESSION_BUS_ADDRESS": "unix:path=/nowhere"},
        tmp_path,
        "audit",
        "sign",
        expect=1,
    )
    assert not (tmp_path / "checkpoints.jsonl").exists()


def test_audit_show_filters_and_export_for_a_siem(tmp_path: Path) -> None:
    fill(tmp_path / "journal", 4)
    environment = dict(os.environ)
    shown = json.loads(gridctl(environment, tmp_path, "audit", "show", "--actor", "ann", "-o", "json"))
    assert [act["text"] for act in shown] == [f"number {number}" for number in range(4)]
    assert json.loads(gridctl(environment, tmp_path, "audit", "show", "--actor", "bob", "-o", "json")) == []
    assert json.loads(gridctl(environment, tmp_path, "audit", "show", "--since", "1h", "-o", "json")) == shown
    assert (
        json.loads(gridctl(environment, tmp_path, "audit", "show", "--until", "2001-01-01", "-o", "json"))
        == []
    )
    lines = [json.loads(line) for line in gridctl(environment, tmp_path, "audit", "export").splitlines()]
    assert [line["event"]["sequence"] for line in lines] == [1, 2, 3, 4]
    rest = gridctl(environment, tmp_path, "audit", "export", "--after", "3").splitlines()
    assert [json.loads(line) for line in rest] == lines[3:]


def killed(folder: Path, times: int) -> None:
    """Kill a writer `times` times at random points, and check the journal after each kill."""
    chance = random.Random(times)
    acknowledged: dict[int, str] = {}
    for _ in range(times):
        process = subprocess.Popen(
            [sys.executable, "-c", WRITER, str(folder)], stdout=subprocess.PIPE, text=True
        )
        assert process.stdout is not None
        try:
            word, last, _ = process.stdout.readline().split()
            assert (word, int(last) >= max(acknowledged, default=0)) == ("opened", True)
            for _ in range(chance.randrange(1, 25)):
                seq, digest = process.stdout.readline().split()
                acknowledged[int(seq)] = digest
            process.send_signal(signal.SIGKILL)
            for line in process.stdout:
                if line.endswith("\n"):
                    seq, digest = line.split()
                    acknowledged[int(seq)] = digest
        finally:
            process.kill()
            process.wait()
            process.stdout.close()
        # Most kills fall between two writes: one in three leaves a line that was never finished.
        if chance.random() < 0.3:
            with sorted(folder.glob("*.jsonl"))[-1].open("ab") as file:
                file.write(b'{"seq":9,"t_unix_s":17' * chance.randrange(1, 4))
        found = audit(folder, [])
        assert (found.ok, found.records >= max(acknowledged)) == (True, True), found
        assert acknowledged.items() <= {r.seq: r.hash for r in read(folder)}.items()
    with Journal(folder) as log:
        torn = log.repair
    notes = [r.data for r in read(folder) if r.kind == "note"]
    assert all("repair" in note for note in notes)
    assert torn is None or notes, "the truncation is reported"
    assert audit(folder, []).ok


def test_a_writer_that_is_killed_loses_nothing_that_it_acknowledged(tmp_path: Path) -> None:
    killed(tmp_path, 10)


@pytest.mark.rotating
def test_a_writer_that_is_killed_two_hundred_times(tmp_path: Path) -> None:
    killed(tmp_path, 200)
