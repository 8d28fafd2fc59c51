"""The job's folder: its small files, the election, and the journal that only the leader can append to."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from gridagent.common import journal
from gridctl.common import shared_files
from gridctl.common.job_folder import LEADER_SILENT_S, JobFolder, Term
from gridctl.errors import Refused
from gridctl.ha.folder import FolderJournal
from gridctl.home import Home
from gridctl.launch import jobs
from gridctl.launch.election import Election
from gridctl.launch.records import JobRecord


@pytest.fixture
def job(tmp_path) -> JobFolder:
    jobs.prepare_folder(tmp_path / "top")
    return jobs.create(tmp_path / "top", JobRecord(base="job"))


class Clock:
    now_s = 0.0

    def monotonic_s(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


def run(clock: Clock, seconds: float, *members: Election) -> list[int]:
    """Let these launchers look once a second, and return their terms."""
    for _ in range(int(seconds)):
        clock.now_s += 1
        for member in members:
            member.observe(member._job.newest_term(), stands=True)
            if member.term:
                member.publish(Term(start=1, node="any", beat=int(clock.now_s)))
    return [member.term for member in members]


def test_of_many_claims_one_succeeds(tmp_path) -> None:
    with ThreadPoolExecutor(8) as pool:
        won = list(pool.map(lambda number: shared_files.claim(tmp_path / "1", number), range(8)))
    assert won.count(True) == 1
    assert shared_files.read(tmp_path / "1", int) == won.index(True)


def test_a_shorter_record_replaces_a_longer_one_in_the_same_file(tmp_path) -> None:
    shared_files.overwrite(tmp_path / "f", "x" * 5000)
    before = (tmp_path / "f").stat()
    shared_files.overwrite(tmp_path / "f", "y")
    assert shared_files.read(tmp_path / "f", str) == "y"
    assert ((tmp_path / "f").stat().st_ino, (tmp_path / "f").stat().st_size) == (
        before.st_ino,
        before.st_size,
    )


def test_a_name_that_nfs_has_cached_as_missing_is_found(tmp_path, monkeypatch) -> None:
    shared_files.overwrite(tmp_path / "f", 1)
    listed, listdir, read_bytes = [], os.listdir, Path.read_bytes

    def cached(path: Path) -> bytes:
        if not listed:
            raise OSError(errno.ENOENT, "cached")
        return read_bytes(path)

    monkeypatch.setattr(os, "listdir", lambda folder: listed.append(folder) or listdir(folder))
    monkeypatch.setattr(Path, "read_bytes", cached)
    assert shared_files.read(tmp_path / "f", int) == 1


def test_a_leader_stays_while_it_is_heard_and_has_one_successor_when_it_is_not(job, clock) -> None:
    first, second, third = (Election(job, 1, f"n{turn}", turn, clock) for turn in range(3))
    assert run(clock, 60, third, second, first) == [0, 0, 1]
    assert run(clock, LEADER_SILENT_S - 1, third, second) == [0, 0]
    assert run(clock, 60, third, second) == [0, 2]
    assert run(clock, 60, first, second, third) == [0, 2, 0]


def test_a_job_that_was_suspended_as_a_whole_keeps_its_leader(job, clock) -> None:
    first, second = Election(job, 1, "a", 0, clock), Election(job, 1, "b", 1, clock)
    run(clock, 5, first, second)
    clock.now_s += 3600
    assert run(clock, 60, second, first) == [0, 1]


def test_a_leader_that_resigns_is_followed_at_once(job, clock) -> None:
    first, second = Election(job, 1, "a", 0, clock), Election(job, 1, "b", 1, clock)
    run(clock, 5, first, second)
    first.publish(replace(first.leader, has_resigned=True))
    assert run(clock, 3, first, second) == [0, 2]


def test_a_launcher_of_an_earlier_start_never_leads_again(job, clock) -> None:
    old = Election(job, 1, "a", 1, clock)
    job.start(2).mkdir()
    assert run(clock, 60, old) == [0]
    assert old.is_superseded


def test_an_old_leader_cannot_append_and_its_successor_has_all_that_it_was_told_was_written(job) -> None:
    home = Home.at(job.home)
    shared_files.claim(job.term_file(1), Term(start=1, node="a"))
    old = FolderJournal(home, job, 1)
    old.append("note", "a", {"text": "before"})
    shared_files.claim(job.term_file(2), Term(start=1, node="b"))
    new = FolderJournal(home, job, 2)
    with pytest.raises(Refused) as refusal:
        old.append("note", "a", {"text": "refused"})
    old._journal.append("note", "a", {"text": "from a write that was already past its check"})
    new.append("note", "b", {"text": "after"})
    old.close()
    new.close()
    assert refusal.value.code == "fenced"
    assert [record.data["text"] for record in journal.read(home.journal)] == ["before", "after"]
    assert journal.verify(home.journal).ok
