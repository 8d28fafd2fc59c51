"""The controller's hourly signature: with a real keyring, with one that never answers, on a bad disk.

Each scenario runs in its own process, because a process chooses its keyring only once. The scenario
advances a fake clock.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.common.journal import Journal, Record, read
from gridctl.history.audit.verify import audit
from support.services.secret_service import clean_environment, secret_service

_PRELUDE = """
import asyncio, os, sys, time
from gridctl.journal.state import JournalState
from gridctl.control.archive.signer import EVERY_S, FIRST_S, KEYRING_WARN_S, JournalSigner
from gridctl.home import Home
from gridctl.model.records import Note
from gridctl.trust.checkpoints import AuditKey, account

home = Home.at(sys.argv[1])
ledger = JournalState(home, "ctl")
passed_s = 0.0
signer = JournalSigner(home, ledger, lambda: passed_s)

def later(seconds):
    global passed_s
    passed_s += seconds

def write():
    ledger.write(Note(text="a test"))

async def until(true):
    end_s = time.monotonic() + 60
    while not true():
        assert time.monotonic() < end_s, signer.problem
        await signer.tick()
        await asyncio.sleep(0.01)

def signed():
    return home.checkpoints.read_text().count("\\n") if home.checkpoints.is_file() else 0

async def play():
"""
_RUN = "asyncio.run(play())\nledger.close()\n"


def run_scenario(environment: dict[str, str], home: Path, play: str) -> str:
    """Run a scenario and return its stderr. It must exit even if the keyring has not answered."""
    lines = "".join(f"    {line}\n" for line in play.strip().splitlines())
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", _PRELUDE + lines + _RUN, str(home)],
        env={**environment, "PYTHONPATH": os.pathsep.join(sys.path)},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.fixture(scope="module")
def keyring() -> Iterator[dict[str, str]]:
    with secret_service() as environment:
        yield environment


def in_journal(home: Path) -> list[Record]:
    return [r for r in read(home / "journal") if r.data.get("what") == "checkpoint"]


KEY = "AuditKey.from_keyring(account(home.trust, home.journal), make=True)"


@pytest.mark.quick
def test_signs_soon_after_the_start_and_every_hour_if_anything_was_written(
    keyring: dict[str, str], tmp_path: Path
) -> None:
    stderr = run_scenario(
        keyring,
        tmp_path,
        f"""
write()
await signer.tick()
assert signed() == 0, "not at once"
later(FIRST_S)
await until(lambda: signer.problem)
assert "gridctl audit sign" in signer.problem and signed() == 0, "it makes no key"
{KEY}
later(EVERY_S)
await until(lambda: signed() == 1)
assert signer.problem == ""
later(10 * EVERY_S)
for _ in range(3):
    await signer.tick()
assert signed() == 1, "nothing was written since but the checkpoint itself"
write()
await until(lambda: signed() == 2)
write()
for _ in range(3):
    await signer.tick()
assert signed() == 2, "not before the hour is over"
""",
    )
    assert stderr.count("the journal is not signed") == 1
    found = audit(tmp_path / "journal", [tmp_path / "checkpoints.jsonl"])
    assert (found.ok, found.checkpoints, found.covered_seq) == (True, 2, 3)
    assert [record.data["seq"] for record in in_journal(tmp_path)] == [1, 3]
    # The copies in the journal suffice if the file is gone.
    assert audit(tmp_path / "journal", []).covered_seq == 3


def test_a_keyring_that_never_answers_blocks_nothing(tmp_path: Path) -> None:
    """A keyring behaves like this while it waits for a password."""
    bus = tmp_path / "bus"
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(bus))
        silent.listen()
        environment = clean_environment(tmp_path) | {"DBUS_SESSION_BUS_ADDRESS": f"unix:path={bus}"}
        stderr = run_scenario(
            environment,
            tmp_path / "home",
            """
import threading
write()
for _ in range(5):
    later(EVERY_S)
    await signer.tick()
    later(KEYRING_WARN_S + 1)
    await signer.tick()
    assert "does not answer" in signer.problem
assert [t.name for t in threading.enumerate()].count("keyring") == 1, "it is asked once"
assert signed() == 0
""",
        )
    assert stderr.count("the journal is not signed") == 1


def test_a_missing_keyring_is_reported_and_the_signer_continues(tmp_path: Path) -> None:
    stderr = run_scenario(
        clean_environment(tmp_path) | {"DBUS_SESSION_BUS_ADDRESS": "unix:path=/nowhere"},
        tmp_path / "home",
        """
write()
for _ in range(2):
    later(EVERY_S)
    signer.problem = ""
    await until(lambda: signer.problem)
""",
    )
    assert "no keyring" in stderr


def test_an_unwritable_signature_file_is_reported_and_retried(
    keyring: dict[str, str], tmp_path: Path
) -> None:
    stderr = run_scenario(
        keyring,
        tmp_path,
        f"""
{KEY}
os.mkfifo(home.checkpoints)
write()
later(FIRST_S)
await until(lambda: signer.problem)
assert "checkpoints.jsonl cannot be written" in signer.problem
home.checkpoints.unlink()
later(EVERY_S)
await until(lambda: signed() == 1)
""",
    )
    assert "checkpoints.jsonl" in stderr
    assert len(in_journal(tmp_path)) == 1, "a signature that was not saved is not journaled"


def test_a_broken_chain_is_not_signed(keyring: dict[str, str], tmp_path: Path) -> None:
    with Journal(tmp_path / "journal") as log:
        for number in range(3):
            log.append("step", "x", {"number": number})
    (segment,) = (tmp_path / "journal").glob("*.jsonl")
    segment.write_bytes(segment.read_bytes().replace(b'"number":1', b'"number":7'))
    stderr = run_scenario(
        keyring,
        tmp_path,
        f"""
{KEY}
later(FIRST_S)
await until(lambda: signer.problem)
assert signed() == 0
""",
    )
    assert "the journal is not signed: its hash chain is broken" in stderr
