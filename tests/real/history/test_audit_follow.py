"""`gridctl audit export --follow` as a process, while another process writes the journal."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import pytest

from gridagent.common.journal import Journal
from support.fleets.command_line import COMMAND, DEADLINE_S, environment

#: For each number on stdin, writes that many records, a few per segment.
WRITER = """
import sys
from gridagent.common.journal import Journal
log = Journal(sys.argv[1], segment_bytes=2_000)
for line in sys.stdin:
    for _ in range(int(line)):
        log.append("audit", "x", {"what": "freeze", "who": "ann", "reason": "r" * 300, "scope": "fleet"})
    print(log.last_seq, flush=True)
"""


@contextmanager
def running(*command: str, home: Path, **streams: Any) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(command, env=environment(home), text=True, stdout=subprocess.PIPE, **streams)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.fixture
def home(tmp_path: Path) -> Path:
    write(tmp_path, 5)
    return tmp_path


def write(home: Path, count: int, filler: int = 10) -> None:
    with Journal(home / "journal") as log:
        for _ in range(count):
            log.append("note", "x", {"text": "n" * filler})


def follow(home: Path, after: int = 0, **streams: Any) -> Any:
    command = [*COMMAND, "audit", "export", "--follow", "--after", str(after)]
    return running(*command, home=home, stderr=subprocess.PIPE, **streams)


def sequences(lines: IO[str] | None, count: int) -> list[int]:
    """Return the sequence numbers of the next `count` lines, which must be complete."""
    assert lines is not None
    return [json.loads(lines.readline())["event"]["sequence"] for _ in range(count)]


@pytest.mark.quick
def test_a_writer_and_its_follower(home: Path) -> None:
    writer = running(sys.executable, "-c", WRITER, str(home / "journal"), home=home, stdin=subprocess.PIPE)
    with follow(home) as follower, writer as wrote:
        assert sequences(follower.stdout, 5) == [1, 2, 3, 4, 5]
        seen = 5
        for count in (1, 40, 3):
            print(count, file=wrote.stdin, flush=True)
            assert sequences(follower.stdout, count) == list(range(seen + 1, seen + count + 1)), (
                "as they come"
            )
            seen += count
            assert int(wrote.stdout.readline()) == seen
        assert len(list((home / "journal").glob("*.jsonl"))) > 5, "it followed across segments"
        follower.send_signal(signal.SIGTERM)
        rest, stderr = follower.communicate(timeout=DEADLINE_S)
        assert (follower.returncode, rest, stderr) == (0, "", "")
    with follow(home, after=seen - 2) as follower:
        assert sequences(follower.stdout, 2) == [seen - 1, seen], "it resumes at --after"
        write(home, 1)
        assert sequences(follower.stdout, 1) == [seen + 1]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_it_exits_on_a_signal(home: Path, number: signal.Signals) -> None:
    with follow(home) as follower:
        sequences(follower.stdout, 5)
        follower.send_signal(number)
        assert follower.communicate(timeout=DEADLINE_S) == ("", "")
        assert follower.returncode == 0


def test_it_exits_on_a_signal_while_blocked_on_a_full_pipe(home: Path) -> None:
    write(home, 3, filler=200_000)
    with follow(home) as follower:
        sequences(follower.stdout, 6)  # it blocks in the seventh, which is larger than the pipe's buffer
        follower.send_signal(signal.SIGTERM)
        assert follower.wait(DEADLINE_S) == 0


def test_it_exits_when_its_reader_closes_while_the_journal_is_idle(home: Path) -> None:
    with follow(home) as follower:
        sequences(follower.stdout, 5)
        follower.stdout.close()
        assert follower.wait(DEADLINE_S) == 141
        assert follower.stderr.read() == ""


def test_it_continues_past_a_torn_or_invalid_line(home: Path) -> None:
    (segment,) = (home / "journal").glob("*.jsonl")
    with follow(home) as follower:
        sequences(follower.stdout, 5)
        with segment.open("ab") as file:
            file.write(b'{"seq":6,"t_unix_s":17')
        write(home, 2)  # the next writer truncates the torn line and records that
        assert sequences(follower.stdout, 3) == [6, 7, 8]
        last = segment.read_bytes().splitlines()[-1]
        with segment.open("ab") as file:
            file.write(b"\xff\xfe no record\n" + last.replace(b'"seq":8', b'"seq":9') + b"\n")
        assert sequences(follower.stdout, 1) == [9], "`audit verify` reports the invalid line"
