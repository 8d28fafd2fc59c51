"""Atomic writes, lock files and back-off."""

import errno
import fcntl
import math
import os
import stat
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridagent.common.backoff import backoff_s
from gridagent.common.host.fsync import atomic_write, write_file
from gridagent.common.locks import hold_lock, open_lock


def test_overlapping_writers_each_leave_a_whole_file(tmp_path: Path) -> None:
    path = tmp_path / ("é" * 127)  # as long as a name can be
    with atomic_write(path) as file:
        file.write(b"first")
        write_file(path, b"the second", 0o600)
        assert path.read_bytes() == b"the second"
    assert path.read_bytes() == b"first"
    assert list(tmp_path.iterdir()) == [path]


def test_a_failed_write_keeps_the_old_file_and_names_it(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(OSError, match="full") as raised, atomic_write(path):
        raise OSError(errno.ENOSPC, "full")
    assert raised.value.filename == str(path)
    assert [one.read_bytes() for one in tmp_path.iterdir()] == [b"old"]
    with pytest.raises(FileNotFoundError) as missing:
        write_file(tmp_path / "absent/file", b"", None)
    assert missing.value.filename == str(tmp_path / "absent/file")


@pytest.mark.parametrize(("mode", "expected"), [(0o600, 0o600), (0o644, 0o644), (None, 0o640)])
def test_only_a_file_without_a_mode_follows_the_umask(
    tmp_path: Path, mode: int | None, expected: int
) -> None:
    umask = os.umask(0o027)
    try:
        write_file(tmp_path / "file", b"", mode)
    finally:
        os.umask(umask)
    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == expected


@pytest.mark.parametrize(("durable", "expected"), [(True, [False, True]), (False, [])])
def test_a_durable_file_is_synced_before_and_after_it_gets_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durable: bool, expected: list[bool]
) -> None:
    existed = []
    monkeypatch.setattr(os, "fsync", lambda _: existed.append((tmp_path / "file").exists()))
    write_file(tmp_path / "file", b"x", None, durable=durable)
    assert existed == expected


def test_a_lock_and_a_plain_flock_exclude_each_other_and_the_holders_pid_stays(tmp_path: Path) -> None:
    path = tmp_path / "lock"
    path.write_text("123")
    with path.open() as theirs:
        with hold_lock(path), pytest.raises(BlockingIOError):
            fcntl.flock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(BlockingIOError):
            open_lock(path, if_supported=True)
    assert path.read_text() == "123"


def test_a_file_system_without_locks_is_accepted_only_on_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, "no locks")

    monkeypatch.setattr(fcntl, "flock", refuse)
    os.close(open_lock(tmp_path / "lock", if_supported=True))
    with pytest.raises(OSError, match="no locks"):
        open_lock(tmp_path / "lock")


@given(failures=st.integers(0, 2000), first_s=st.floats(0.001, 100), max_s=st.floats(100, 1e6))
def test_the_pause_doubles_up_to_its_limit(failures: int, first_s: float, max_s: float) -> None:
    expected_s = first_s
    for _ in range(failures - 1):
        expected_s = min(2 * expected_s, max_s)
    assert backoff_s(failures, first_s, max_s) == expected_s
    assert math.isfinite(backoff_s(failures, first_s, math.inf))
