"""`gridctl backup` with real keyrings, agents and controllers."""

import functools
import random
import shutil
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from gridagent.common import identity
from gridagent.common.journal import Journal, read, verify
from gridctl.backup import envelope
from gridctl.backup.create import create
from gridctl.backup.restore import restore
from gridctl.backup.status import backup_status
from gridctl.cli.commands.trust import passphrase_from_file
from gridctl.cli.exits import Exit
from gridctl.control.hosted.config import problems
from gridctl.home import Home
from gridctl.journal.state import JournalState
from gridctl.model.maintenance import Maintenance, QuarantineCase, Terms
from gridctl.trust import Authority, certificates, people, revocations
from gridctl.trust.escrow import Escrow
from support.fleets.agents import wait_for
from support.fleets.command_line import gridctl
from support.fleets.crash_fleet import CrashFleet
from support.fleets.forkserver import run
from support.fleets.swap_fleet import controller_of
from support.samples import runbook_world
from support.services.secret_service import clean_environment, secret_service

PASSPHRASE = "correct horse battery"
STDIN = ("--passphrase-file", "-")
#: Of a throwaway fleet. Every later release must read it.
FORMAT_1 = Path(__file__).with_name("format-1.gridbackup")


def revoked(trust: Path, authority: Authority) -> frozenset[str]:
    return identity.read_lists((trust / "crl.pem").read_bytes(), authority.ca).revoked


def test_format_1_restores_without_a_keyring_and_never_twice(tmp_path: Path) -> None:
    environment = clean_environment(tmp_path) | {"XDG_STATE_HOME": str(tmp_path / "s"), "GRIDCTL_HOME": ""}
    words, home = ["backup", "restore", str(FORMAT_1), *STDIN], Home.find(environment)
    assert "wrong passphrase" in run(words, environment, "another").stderr
    done = run(words, environment, PASSPHRASE)
    assert done.returncode == Exit.OK, done.stderr
    assert "the audit key stays in the backup" in done.stderr
    assert f"restored into {home.config} and {home.state}" in done.stderr
    assert verify(home.journal).ok
    assert next(read(home.journal)).data == {"text": "first"}
    assert Escrow(home.trust, "default").generations
    assert not identity.permission_warnings(home.trust)
    Authority(home.trust).renew_issuer(lambda _: PASSPHRASE)
    assert "lacks the issuer's key" in backup_status(home)[1]
    assert run(words, environment, PASSPHRASE).returncode == Exit.REFUSED


@pytest.mark.matrix
def test_any_cut_or_changed_byte_is_reported_as_such(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(envelope, "_unlock", functools.cache(envelope._unlock))  # scrypt takes a second
    good, path, rng = FORMAT_1.read_bytes(), tmp_path / "backup", random.Random(1)
    cases = {b"": "empty", b"[fleet]\n": "not a gridctl", good.replace(b"1\n", b"2\n", 1): "upgrade"}
    for at in (17, len(good) - 1, *rng.sample(range(17, 700), 40), *rng.sample(range(700, len(good)), 20)):
        cases[good[:at]] = "is truncated"
        cases[good[:at] + bytes([good[at] ^ 1 << rng.randrange(8)]) + good[at + 1 :]] = "is damaged"
    for content, text in cases.items():
        path.write_bytes(content)
        with pytest.raises(envelope.BackupError, match=text):
            restore(path, PASSPHRASE, Home.at(tmp_path / "home"), "ann")
        assert not list((tmp_path / "home").iterdir())


@pytest.mark.rotating
def test_the_keyrings_keys_reach_another_machine_through_a_backup_from_cron(tmp_path: Path) -> None:
    def on(machine: dict[str, str], home: str, *words: str) -> str:
        done = run(list(words), machine | {"GRIDCTL_HOME": str(tmp_path / home)}, PASSPHRASE)
        assert done.returncode == Exit.OK, done.stderr
        return done.stdout

    old, nightly = Home.at(tmp_path / "old"), str(tmp_path / "nightly")
    with secret_service() as desktop:
        on(desktop, "old", "init", "lab")
        with Journal(old.journal) as journal:
            journal.append("note", "ann", {"text": "first"})
        on(desktop, "old", "audit", "sign")
        on(desktop, "old", "history", "compact")
        assert "no backup" in on(desktop, "old", "doctor")
        assert "no backup" in problems(old)[0], "the console shows these"
        on(desktop, "old", "backup", "create", str(tmp_path), *STDIN)
    Escrow(old.trust, "default").rotate()
    assert "lacks the escrow key of tenant default" in backup_status(old)[1]
    on(clean_environment(tmp_path), "old", "backup", "create", nightly, *STDIN)
    assert backup_status(old)[0] == "ok"
    with secret_service() as other:
        assert "the audit key" in on(other, "new", "backup", "verify", nightly, *STDIN)
        on(other, "new", "backup", "restore", nightly, *STDIN)
        on(other, "new", "audit", "sign")
        on(other, "new", "audit", "verify")
        assert list((tmp_path / "new" / "history").glob("records/*.parquet"))
        assert "first" in on(other, "new", "sql", "FROM records", "-o", "json")
        assert backup_status(Home.at(tmp_path / "new"))[0] == "ok", "it signed with the same key"
        on(other, "new", "init", "--renew-issuer")


@pytest.mark.rotating
def test_an_older_backup_repeats_no_work_and_undoes_no_revocation(tmp_path: Path) -> None:
    with closing(CrashFleet(1)) as fleet:
        old, new, node, authority = fleet.home(), Home.at(fleet.root / "new"), fleet.node(1), fleet.authority
        serials = [authority.write_identity(tmp_path / name, "viewer", name) for name in "abcd"]
        authority.enroll("n2", "127.0.0.1", node.url)
        secret = authority.invite("cat", "viewer", node.url).secret
        authority.admit(certificates.new_key().public_key(), "cat", "viewer", secret)
        old.listen_file.write_text("127.0.0.1:7440")
        with Journal(old.journal, segment_bytes=4096) as journal:
            begin_work(journal)
            stop = threading.Event()

            def write() -> None:
                while not stop.wait(0.002):
                    journal.append("note", "ann", {"text": "meanwhile"})

            with ThreadPoolExecutor(1) as pool:
                pool.submit(write)
                try:
                    create(old, tmp_path / "backup", PASSPHRASE, "ann")
                finally:
                    stop.set()
        authority.revoke("viewer/a")
        identity.install_crl(node.trust, authority.crl_pem())

        assert "--listen 127.0.0.1:7440" in restore(tmp_path / "backup", PASSPHRASE, new, "bob").notes[-1]
        assert revoked(new.trust, authority) == {serials[0]}
        assert not (new.trust / "tokens").exists()
        with closing(JournalState(new, "bob")) as state:
            assert (state.damage, state.run("r-1").code) == ("", "outcome-unknown")
            assert state.maintenance.maintenances["m-1"].state == "ended"
            assert not [*state.unfinished_runs(), *state.maintenance.cases, *state.missed["lm"]]
            assert state.freezes["fleet"].what == "freeze"
            assert state.freezes["fleet"].who == people.owner(old.trust)

        # The restore has missed this one, and the new home's list gets a higher number.
        authority.revoke("viewer/b")
        identity.install_crl(node.trust, authority.crl_pem())
        for name in "cd":
            Authority(new.trust).revoke(f"viewer/{name}")
        with closing(controller_of(new)) as client:
            try:
                wait_for("the node has the new list", lambda: serials[3] in revoked(node.trust, authority))
            finally:
                client.stop()
        assert revoked(node.trust, authority) == revoked(new.trust, authority) == {*serials}


def begin_work(journal: Journal) -> None:
    plan, now = runbook_world.plan_for(runbook_world.fleet()), time.time()
    window = Maintenance(
        id="m-1", terms=Terms(), start_unix_s=now, end_unix_s=now + 1e4, entries=[], state="running"
    )
    case = QuarantineCase(
        node="n1", reason="x", since_unix_s=now, due_unix_s=now, hardware={}, incidents=["i-1"]
    )
    for kind, data in [
        ("plan", {"incident": plan.incident, "plan": plan}),
        (
            "run",
            {"incident": plan.incident, "run": "r-1", "plan": plan.id, "state": "running", "who": "policy"},
        ),
        ("audit", {"what": "maintenance", "id": "m-1", "maintenance": window}),
        ("audit", {"what": "quarantine", "node": "n1", "state": "entered", "case": case}),
        ("audit", {"what": "thaw", "scope": "lm", "who": "ann", "reason": "x"}),
        ("audit", {"what": "relayed", "scope": "lm", "missed": ["n1"]}),
    ]:
        journal.append(kind, "ann", msgspec.to_builtins(data))


@pytest.mark.parametrize("seed", range(12))
def test_merged_lists_revoke_the_union_and_nodes_accept_them(tmp_path: Path, seed: int) -> None:
    ours, rng = Authority.ephemeral(tmp_path / "ours", "lab"), random.Random(seed)
    for name in "abc":
        ours.write_identity(tmp_path / name, "viewer", name)
    theirs, union = Authority(shutil.copytree(ours.trust_dir, tmp_path / "theirs")), set()
    for _ in range(rng.randrange(6)):
        union.update(rng.choice((ours, theirs)).revoke(f"viewer/{rng.choice('abc')}"))
    revocations.merge(ours.trust_dir, theirs.crl_pem())
    identity.install_crl(theirs.trust_dir, ours.crl_pem())
    assert revoked(ours.trust_dir, ours) == revoked(theirs.trust_dir, ours) == union


def test_a_certificate_from_after_the_backup_becomes_revocable(tmp_path: Path) -> None:
    lost = Authority.ephemeral(tmp_path / "lost", "lab")
    restored = Authority(shutil.copytree(lost.trust_dir, tmp_path / "restored"))
    serial = lost.write_identity(tmp_path / "n1", "node", "n1", ["127.0.0.1"])
    revocations.make_revocable(restored.trust_dir, [identity.own_identity(tmp_path / "n1")])
    assert restored.revoke("n1") == [serial]


def test_unusable_requests_say_what_to_do(tmp_path: Path) -> None:
    home = Home.at(tmp_path / "home")
    Authority.ephemeral(home.trust, "lab")
    home.fleet_file.write_text('[fleet]\nname = "lab"\n')
    for text, words in {
        "inside the home": (home.state, *STDIN),
        "not overwritten": (FORMAT_1, *STDIN),
        "no folder": (f"{tmp_path}/unmounted/", *STDIN),
        "too short": (tmp_path, *STDIN),
        "--passphrase-file": (tmp_path,),
    }.items():
        assert (
            text
            in gridctl(home.state, "backup", "create", *map(str, words), expect=Exit.USAGE, types="x").stderr
        )


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("a b ", "a space"),
        ("\ufeffa b", "invisible"),
        ("a\xa0b", "invisible"),
        ("e\u0301", "accent"),
        ("a é", ""),
    ],
)
def test_a_passphrase_that_nobody_could_type_is_kept_with_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], line: str, warning: str
) -> None:
    (file := tmp_path / "phrase").touch(0o600)
    file.write_bytes(f"{line}\r\n".encode())
    assert passphrase_from_file(str(file))("") == line
    said = capsys.readouterr().err
    assert warning in said if warning else not said
