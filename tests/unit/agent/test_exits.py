"""How the agent learns the exits of real processes that are not its children."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridagent.node.exits import notes, process, starts, tracker
from gridagent.node.exits.notes import Note
from gridagent.node.exits.tracker import Exits
from gridagent.node.exits.verdict import STOP_GRACE_S, judge
from gridagent.wire import RankStatus
from gridagent.wire.exits import RankExit

#: Waits outside the interpreter, as a rank does in a collective. Its forked worker is terminated first.
RANK = """
import ctypes, os, pathlib, signal, sys
from gridagent.node.exits import notes
notes.watch_stop_signals(pathlib.Path(sys.argv[1]), "s")
if not (worker := os.fork()):
    os.kill(os.getpid(), signal.SIGTERM)
os.waitpid(worker, 0)
print(flush=True)
ctypes.CDLL(None).pause()
"""
SEEN = RankExit(job="lm", rank=0, world_size=1, session="s", started_unix_s=1.0, t_unix_s=5000.0)


def status(number: int) -> Note:
    return Note("status", 5000.0, status=number)


TERM = Note("stop", 4999.0, status=-15)
RAISED = Note("raised", 4990.0, "ValueError: bad batch", 1)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ([], ("failed", "", None)),
        ([status(-9)], ("failed", "SIGKILL", None)),
        ([status(-40)], ("failed", "signal 40", None)),
        ([status(-1)], ("failed", "SIGHUP", None)),
        ([status(3)], ("failed", "", 3)),
        ([status(0)], ("finished", "", 0)),
        ([RAISED], ("failed", "", 1)),
        ([RAISED, TERM, status(-15)], ("failed", "SIGTERM", None)),  # its launcher cleans up
        ([TERM], ("stopped", "SIGTERM", None)),
        ([TERM, status(-9)], ("stopped", "SIGTERM", None)),
        ([TERM, Note("raised", 4999.5, "OSError", 1)], ("stopped", "SIGTERM", 1)),
        ([Note("stop", 4999.0 - STOP_GRACE_S, status=-15), status(-9)], ("failed", "SIGKILL", None)),
        ([status(143)], ("stopped", "SIGTERM", 143)),
        ([Note("raised", 4999.0, "KeyboardInterrupt", -2)], ("stopped", "SIGINT", None)),
        ([Note("failed", 4999.0, "no spare", 75)], ("requeued", "", 75)),
        ([Note("finished", 4999.0), status(-6)], ("finished", "", None)),
        ([Note("finished", 4989.0), RAISED], ("failed", "", 1)),  # closed by `finally`
        ([Note("finished", 100.0), RAISED, status(1)], ("finished", "", None)),
        ([Note("released", 4999.0), status(76)], None),
    ],
)
def test_the_verdict(found: list[Note], expected: tuple[Any, ...] | None) -> None:
    ended = judge(SEEN, found)
    assert (ended and (ended.how, ended.signal, ended.code)) == expected


@pytest.fixture
def child(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator["subprocess.Popen[bytes]"]:
    monkeypatch.setattr(tracker, "STATUS_S", 0.0)
    with subprocess.Popen([sys.executable, "-c", RANK, str(tmp_path)], stdout=subprocess.PIPE) as made:
        assert made.stdout is not None
        made.stdout.readline()
        yield made
        made.kill()


def following(folder: Path, pid: int, **more: Any) -> Exits:
    exits = Exits(folder)
    about = {"job": "lm", "rank": 0, "world_size": 1, "session": "s", "epoch": 0, "step": 7}
    exits.see(RankStatus(**about, pid=pid, connected=True, **more))
    exits.sweep([])
    assert exits.recent() == []
    return exits


def told(exits: Exits) -> list[tuple[str, str, int]]:
    exits.sweep([])
    return [(ended.how, ended.signal, ended.step) for ended in exits.recent()]


def test_a_zombie_tells_its_signal(tmp_path: Path, child: "subprocess.Popen[bytes]") -> None:
    exits = following(tmp_path, child.pid)
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert told(exits) == [("failed", "SIGKILL", 7)]
    assert Exits(tmp_path).recent() == exits.recent(), "the next agent knows it too"
    assert [path.name for path in tmp_path.iterdir()] == ["s.json"]


def test_a_death_in_the_next_training_run_is_no_finish(
    tmp_path: Path, child: "subprocess.Popen[bytes]"
) -> None:
    exits = following(tmp_path, child.pid)
    notes.write(tmp_path, "s", Note("finished", time.time()))
    exits.note("s", Note("finished", time.time()))
    notes.retract(tmp_path, "s")
    about = {"job": "lm", "rank": 0, "world_size": 1, "session": "s", "epoch": 0, "step": 9}
    exits.see(RankStatus(**about, pid=child.pid, connected=True, state="training"))
    child.kill()
    os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
    assert told(exits) == [("failed", "SIGKILL", 9)]


def test_a_parent_tells_what_an_older_kernel_does_not(
    tmp_path: Path, child: "subprocess.Popen[bytes]", monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "open_pidfd", lambda _: None)
    notes.write(tmp_path, str(child.pid), Note("stop", time.time() - 60, status=-15))  # of an earlier process
    exits = following(tmp_path, child.pid)
    child.kill()
    notes.write_child(tmp_path, child.pid, child.wait(), None)
    assert told(exits) == [("failed", "SIGKILL", 7)]


@pytest.mark.parametrize(
    ("number", "expected"), [(signal.SIGTERM, ("stopped", "SIGTERM", 7)), (signal.SIGKILL, ("failed", "", 7))]
)
def test_an_end_while_no_agent_runs(
    tmp_path: Path, child: "subprocess.Popen[bytes]", number: int, expected: tuple[str, str, int]
) -> None:
    following(tmp_path, child.pid)
    assert told(Exits(tmp_path)) == [], "it outlives its agent"
    child.send_signal(number)
    assert child.wait() == -number
    assert told(Exits(tmp_path)) == [expected]


def test_a_source_that_gave_its_rank_away_has_no_exit(
    tmp_path: Path, child: "subprocess.Popen[bytes]"
) -> None:
    exits = following(tmp_path, child.pid, state="frozen")
    child.kill()
    child.wait()
    assert told(exits) == []


def test_damaged_files_and_an_unusable_folder_are_survived(
    tmp_path: Path, child: "subprocess.Popen[bytes]"
) -> None:
    (tmp_path / "a.json").write_bytes(b'{"exit": \xff')
    os.mkfifo(tmp_path / "b.json")
    (tmp_path / "s.notes").write_bytes(b'\xff\n{"what": 1}\n')
    trackers = [following(folder, child.pid) for folder in (tmp_path, tmp_path / "a.json" / "exits")]
    child.kill()
    child.wait()
    assert [told(exits)[0][0] for exits in trackers] == ["failed", "failed"]


def announced(home: Path, pid: int) -> Exits:
    where = {"GRIDAGENT_SOCKET": str(home / "socket"), "GRIDAGENT_JOB": "lm", "RANK": "0", "WORLD_SIZE": "1"}
    starts.announce_start(where, pid)
    return Exits(home / "exits")


@pytest.mark.parametrize(
    ("noted", "startup_s", "expected"),
    [(1, 0, ["failed"]), (-15, 0, ["stopped"]), (0, 600, []), (None, 600, ["failed"]), (None, 0, [])],
)
def test_an_end_before_the_session(
    tmp_path: Path,
    child: "subprocess.Popen[bytes]",
    monkeypatch: pytest.MonkeyPatch,
    noted: int | None,
    startup_s: float,
    expected: list[str],
) -> None:
    monkeypatch.setattr(process, "open_pidfd", lambda _: None)
    monkeypatch.setattr(starts, "STARTUP_S", startup_s)
    exits = announced(tmp_path, child.pid)
    assert (told(exits), exits.exiting()) == ([], [])
    child.kill()
    child.wait()
    if noted is not None:
        notes.write_child(tmp_path / "exits", child.pid, noted, None)
    assert [how for how, _, _ in told(exits)] == expected
    assert told(Exits(tmp_path / "exits")) == told(exits)


def test_a_start_that_got_its_session_has_one_exit(tmp_path: Path, child: "subprocess.Popen[bytes]") -> None:
    announced(tmp_path, child.pid)
    exits = following(tmp_path / "exits", child.pid)
    child.kill()
    notes.write_child(tmp_path / "exits", child.pid, child.wait(), None)
    assert told(exits) == [("failed", "SIGKILL", 7)]
