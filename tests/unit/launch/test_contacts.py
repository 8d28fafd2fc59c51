"""A folder, a host and a bucket give a launcher the same `Contact`, and a bucket's log has one writer."""

import contextlib
import secrets
import tempfile
import urllib.request
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from obstore.exceptions import AlreadyExistsError
from obstore.store import LocalStore

from gridagent.common.buckets import delete_all
from gridagent.wire.heartbeats import Member
from gridctl.common import shared_files
from gridctl.common.folder_log import BucketError, Contended, FolderLog, HostRecord, LogEntry, Piece
from gridctl.common.job_folder import Ending, JobFolder, Term
from gridctl.errors import UsageError
from gridctl.launch import address, jobs
from gridctl.launch.contact import FolderContact
from gridctl.launch.hosting import bucket
from gridctl.launch.hosting.bucket import InBucket
from gridctl.launch.hosting.guest import Guest
from gridctl.launch.hosting.host import Host
from gridctl.launch.hosting.messages import FULL, NOT_PRIVATE, OTHER_JOB, WRONG_SECRET
from gridctl.launch.hosting.mirror import Changes, Mirror
from gridctl.launch.records import JobRecord, Seat, members_folder
from gridctl.launch.request import Place
from support.fleets.agents import wait_for
from support.services.s3 import moto

SEAT = Seat(job="train", start=1, node="n1", position=1)
MEMBER = Member(name="n1", position=1, beat=7, busy=1)
PLACE = Place(nodes=2, spares=0, index=None, group="g", join_s=60.0)
HOST = HostRecord(address="127.0.0.1", port=1, secret="s")
LOCAL = "127.0.0.1"


@pytest.fixture(scope="module")
def endpoint():
    with moto() as (url, _):
        urllib.request.urlopen(urllib.request.Request(f"{url}/jobs", method="PUT")).close()
        yield url


@pytest.fixture
def log(endpoint, monkeypatch) -> FolderLog:
    variables = {
        "ENDPOINT_URL": endpoint,
        "ALLOW_HTTP": "true",
        "ACCESS_KEY_ID": "a",
        "SECRET_ACCESS_KEY": "b",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    return FolderLog(f"s3://jobs/{secrets.token_hex(4)}", "the secret of this test")


@pytest.fixture
def held():
    with contextlib.ExitStack() as stack:
        yield stack


def new_job(top: Path) -> JobFolder:
    jobs.prepare_folder(top)
    return jobs.create(top, JobRecord(base="train"))


def in_bucket(log: FolderLog, top: Path, held: contextlib.ExitStack) -> InBucket:
    top.mkdir()
    node = InBucket(log, top, PLACE, "job", LOCAL)
    held.callback(node.close)
    return node


@pytest.fixture(params=["folder", "host", "bucket"])
def reached(request, tmp_path, held):
    """A job's folder, and the contact of one of its nodes."""
    if request.param == "bucket":
        log = request.getfixturevalue("log")
        in_bucket(log, tmp_path / "first", held).arrive(bool)
        second = in_bucket(log, tmp_path / "second", held)
        second.seat = SEAT
        return new_job(tmp_path / "first"), second
    job = new_job(tmp_path / "top")
    if request.param == "folder":
        return job, FolderContact(job, SEAT)
    host = Host(job.top, "g", "job", 0, "secret", 1)
    held.callback(host.close)
    return job, Guest(LOCAL, host.port, "job", "secret", SEAT)


def test_a_heartbeat_arrives_and_brings_the_newest_term_and_the_end(reached) -> None:
    job, contact = reached
    contact.write_heartbeat(MEMBER)
    assert shared_files.read(members_folder(job, 1) / "n1", Member) == MEMBER
    assert contact.newest_term() == (0, None)
    for number in (1, 2):
        shared_files.claim(job.term_file(number), Term(start=1, node=f"n{number}"))
    contact.write_heartbeat(MEMBER)
    assert contact.newest_term() == (2, Term(start=1, node="n2"))
    done = Member(name="n1", position=1, beat=8)
    contact.write_heartbeat(done)
    assert contact.ending() is None
    shared_files.overwrite(job.ending_file(1), Ending(status=3))
    contact.write_heartbeat(done)
    assert contact.ending() == Ending(status=3)


def test_a_host_admits_only_its_own_job_its_own_secret_and_as_many_as_it_expects(tmp_path, held) -> None:
    top = new_job(tmp_path / "top").top
    guarded, plain = (Host(top, "g", "job", 0, secret, 1) for secret in ("secret", ""))
    held.callback(guarded.close)
    held.callback(plain.close)
    tries = [
        (guarded, "other", "secret"),
        (guarded, "job", "wrong"),
        (guarded, "job", ""),
        (plain, "job", "secret"),
    ]
    refusals = [Guest(LOCAL, host.port, job, secret).reply.refusal for host, job, secret in tries]
    assert refusals == [OTHER_JOB, WRONG_SECRET, WRONG_SECRET, WRONG_SECRET]
    first, second = (Guest(LOCAL, plain.port, "job", "", SEAT) for _ in range(2))
    assert (first.reply.refusal, second.reply.refusal) == ("", FULL)
    with pytest.raises(OSError, match="does not answer"):  # without a secret, nobody can claim a seat
        first.write_heartbeat(MEMBER)
    plain.job_has_started(has_guests=True)
    with pytest.raises(ConnectionRefusedError):
        Guest(LOCAL, plain.port, "job", "")


def test_a_node_takes_over_with_the_folder_and_the_old_host_is_held_back(
    log, tmp_path, held, monkeypatch
) -> None:
    job = new_job(tmp_path / "first")
    (job.home / "journal").mkdir()
    (job.home / "journal" / "1.jsonl").write_text("whole\nunfinis")
    old = Mirror(log, job.top, HOST, bool)  # nothing answers at its port
    assert old.claim(0)
    held.callback(old.close)
    assert not Mirror(log, job.top, HOST, bool).claim(0)
    monkeypatch.setattr(bucket, "SILENT_S", 0.0)
    node = in_bucket(log, tmp_path / "second", held)
    node.seat = SEAT

    def has_taken_over() -> bool:
        with contextlib.suppress(OSError):
            node.write_heartbeat(MEMBER)
        return node.may_lead

    wait_for("the node takes over", has_taken_over)
    assert (tmp_path / "second/jobs/train/controller/journal/1.jsonl").read_text() == "whole\n"
    wait_for("the old host may not act", job.hold_file.exists)
    assert old.is_deposed


def test_a_reader_without_the_secret_gets_the_history_and_nothing_to_act_with(log, tmp_path, held) -> None:
    node = in_bucket(log, tmp_path / "host", held)
    node.arrive(bool)
    job = new_job(tmp_path / "host")
    jobs.prepare_keys(job)
    (job.home / "notify.toml").write_text("a webhook")
    (job.home / "journal").mkdir()
    (job.home / "journal" / "1.jsonl").write_text("a record\n")
    node.close()

    def read(name: str, reader: FolderLog) -> dict[str, bytes]:
        (top := tmp_path / name).mkdir()
        reader.download(top, *reader.newest())
        return {file.name: file.read_bytes() for file in top.glob("jobs/*/controller/**/*") if file.is_file()}

    assert {"issuer.key", "notify.toml"} < read("owner", log).keys()
    assert log.newest()[1].host.secret
    found = read("stranger", FolderLog(log.url))
    assert found.keys() == {"1.jsonl"}
    assert not FolderLog(log.url).newest()[1].host.secret
    with pytest.raises(UsageError, match="another GRIDCTL_JOB_SECRET"):
        FolderLog(log.url, "another secret than theirs").newest()
    with pytest.raises(UsageError, match="set GRIDCTL_JOB_SECRET as at"):
        in_bucket(FolderLog(log.url), tmp_path / "node", held).arrive(bool)


def test_a_second_try_of_a_put_knows_its_own_entry(log) -> None:
    entry = LogEntry(host=HOST, t_unix_s=1.0, base=1)
    assert log.append(1, entry)
    assert log.append(1, entry)
    assert not log.append(1, LogEntry(host=HOST, t_unix_s=2.0, base=1))


def test_a_log_cannot_write_outside_of_its_folder(log, tmp_path) -> None:
    entry = LogEntry(host=HOST, t_unix_s=1.0, base=1, pieces=[Piece("jobs/../../other", 0, b"x")])
    assert log.append(1, entry)
    with pytest.raises(BucketError, match="outside"):
        log.download(tmp_path, *log.newest())


def test_files_keep_their_times_and_only_the_newest_start_still_beats(log, tmp_path) -> None:
    times_unix_s = {"1/start.json": 10.0, "1/nodes/a": 20.0, "2/start.json": 30.0, "2/nodes/a": 40.0}
    pieces = [Piece(f"jobs/train/starts/{name}", 0, b"{}", t_s) for name, t_s in times_unix_s.items()]
    assert log.append(1, LogEntry(host=HOST, t_unix_s=50.0, base=1, pieces=pieces))
    assert log.append(2, LogEntry(host=HOST, t_unix_s=90.0, base=1))
    log.download(tmp_path, *log.newest())
    found = [(tmp_path / "jobs/train/starts" / name).stat().st_mtime for name in times_unix_s]
    assert found == [10, 20, 30, 90]


def test_the_heartbeats_of_128_nodes_are_not_sent_to_the_store(tmp_path) -> None:
    job = new_job(tmp_path)
    changes = Changes(job.top)
    found = []
    for beat in (8, 9, 10):
        for position in range(128):
            member = Member(name=f"n{position}", position=position, beat=beat, busy=1)
            shared_files.overwrite(members_folder(job, 1) / member.name, member)
        found.append(len(changes.find(is_whole=False)[0]))
        changes.commit()
    assert found[0] >= 128
    assert found[1:] == [0, 0]


def test_a_put_that_has_met_another_is_tried_again(log, monkeypatch) -> None:
    def conflict(*_, **__):
        raise AlreadyExistsError("409 Conflict")

    monkeypatch.setattr(log, "_store", SimpleNamespace(put=conflict, get=log._store.get))
    with pytest.raises(Contended):
        log.append(1, LogEntry(host=HOST, t_unix_s=0.0, base=1))


def test_a_missing_object_keeps_no_other_from_being_deleted(tmp_path) -> None:
    """A folder raises for one, as GCS and Azure do."""
    (tmp_path / "last").touch()
    delete_all(LocalStore(tmp_path), [*map(str, range(50)), "last"])
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    "peer", ["10.0.0.7", "172.16.0.1", "100.64.0.1", "fd00::1", "fe80::1%eth0", "::ffff:10.0.0.7"]
)
def test_private_addresses_are_told_from_public_ones(peer) -> None:
    assert address.is_private(peer)
    assert not any(map(address.is_private, ("8.8.8.8", "172.32.0.1", "2600::1", "::ffff:8.8.8.8")))


def test_a_public_address_gets_in_only_with_a_secret(tmp_path, held, monkeypatch) -> None:
    monkeypatch.setattr(address, "is_private", lambda peer: not peer.endswith(LOCAL))
    for secret, refusal in (("", NOT_PRIVATE), ("secret", "")):
        host = Host(new_job(tmp_path / f"top{secret}").top, "g", "job", 0, secret, 1)
        held.callback(host.close)
        assert Guest(LOCAL, host.port, "job", secret).reply.refusal == refusal


def test_a_store_without_conditional_puts_is_refused(log, monkeypatch) -> None:
    log.check()
    monkeypatch.setattr(log, "_create", lambda *_: True)  # as stores that ignore the condition
    with pytest.raises(BucketError, match="lacks conditional puts"):
        log.check()


NAMES = ("job.json", "terms/1", "controller/journal/1.jsonl")


@given(st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(("a\n", "bb\n", "")), st.booleans())))
def test_the_changes_that_were_stored_add_up_to_the_folder(steps) -> None:
    with tempfile.TemporaryDirectory() as top:
        changes = Changes(Path(top))
        copy: dict[str, bytes] = {}
        for name, text, is_stored in [*steps, (NAMES[0], "last", True)]:
            path = Path(top, "jobs/train", name)
            path.parent.mkdir(parents=True, exist_ok=True)
            if text or name.endswith(".jsonl"):
                with path.open("a") as file:
                    file.write(text)
            else:
                path.unlink(missing_ok=True)
            pieces, removed = changes.find(is_whole=False)
            if is_stored:
                changes.commit()
                copy |= {
                    piece.path: copy.get(piece.path, b"")[: piece.offset] + piece.data for piece in pieces
                }
                copy = {key: value for key, value in copy.items() if key not in removed}
        assert copy == {str(p.relative_to(top)): p.read_bytes() for p in Path(top).rglob("*") if p.is_file()}
