"""The recorder and the agent's reader, without an agent."""

import os
import random
import subprocess
import sys

import pytest

from gridagent.node.output import recorder
from gridagent.node.output.store import OutputStore
from gridagent.wire.output import OutputQuery
from support.fleets.swap_fleet import wait_for
from support.marks import first_in_ci

pytestmark = pytest.mark.quick
START = """import os, sys, pathlib
from gridagent.node.output.capture import capture, label
capture(pathlib.Path(sys.argv[1], "agent.sock")); label("job", 0)
"""
FLOOD = "for _ in range(300): print(('x' * 99 + '\\n') * 1000, end='')\nprint('last', flush=True)\n"


def run(folder, code, **options):
    options = options or {"capture_output": True}
    return subprocess.run([sys.executable, "-c", START + code, folder], timeout=120, check=True, **options)


def read(folder, **query):
    return OutputStore(folder / "agent.sock").read(OutputQuery(job="job", rank=0, **query))


def kept(folder):
    wait_for("the recorder has ended", lambda: [one for one in read(folder, tail=0) if not one.is_open])
    return [text for segment in read(folder) for _, text, _ in segment.lines]


def test_the_jobs_own_output_is_unchanged_and_the_copy_is_plain(tmp_path):
    out = b"\x1b]0;title\x07\x1b[1ma\x1b[0m\r\n1%\r9%\nPASS\x1b[0mWORD=x\npassword:\n  y\n\xff\tend"
    done = run(tmp_path, f"os.write(1, {out!r}); os.write(2, b'')")
    assert (done.stdout, done.stderr) == (out, b"")
    assert kept(tmp_path) == ["a", "9%", "PASSWORD=[redacted]", "password:", "[redacted]", "\ufffd       end"]


def test_a_terminal_stays_one(tmp_path):
    ours, theirs = os.openpty()
    run(tmp_path, "print(os.isatty(1), os.isatty(2))", stdout=theirs, stderr=theirs)
    assert kept(tmp_path) == ["True True"]
    assert os.read(ours, 100) == b"True True\r\n"
    os.close(ours)
    os.close(theirs)


def test_a_flood_passes_whole_and_its_end_is_kept(tmp_path):
    done = run(tmp_path, FLOOD)
    assert len(done.stdout) == 30_000_005
    assert kept(tmp_path)[-1] == "last"
    assert len(os.listdir(tmp_path / "output")) <= recorder.PARTS_MAX


def test_after_a_drain_a_launcher_may_kill_the_recorder(tmp_path):
    kill = """
import contextlib
from gridagent.node.output.capture import drain
drain()
for folder in pathlib.Path("/proc").glob("[0-9]*"):
    with contextlib.suppress(OSError):
        if f"{sys.argv[1]}/output".encode() in (folder / "cmdline").read_bytes():
            os.kill(int(folder.name), 9)
"""
    done = run(tmp_path, FLOOD + kill)
    assert done.stdout.endswith(b"x\nlast\n")
    assert kept(tmp_path)[-1] == "last"


def test_a_folder_that_cannot_be_written_and_a_killed_recorder_lose_the_job_nothing(tmp_path):
    (tmp_path / "output").touch()
    code = """
name = os.environ["GRIDAGENT_OUTPUT_SOCKET"].encode()
for path in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
    try: words = path.read_bytes().split(b"\\0")
    except OSError: continue
    if name in words and words[1] == b"-I":
        pidfd = os.pidfd_open(int(path.parent.name)); os.kill(int(path.parent.name), 9)
import select; select.select([pidfd], [], [])
print("a" * 200_000); print("b" * 200_000, file=sys.stderr)"""
    done = run(tmp_path, code)
    assert (done.stdout.count(b"a"), done.stderr.count(b"b")) == (200_000, 200_000)


@pytest.mark.parametrize("seed", first_in_ci(*range(5)))
def test_following_and_tail_agree_with_what_was_printed(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(recorder, "PART_BYTES", 3000)
    monkeypatch.setattr(recorder, "PARTS_MAX", 1000)
    chance, segment = random.Random(seed), recorder.Segment(str(tmp_path / "output"), "job@0@1@start")
    lines = [f"{n} {'y' * chance.randrange(300)}".strip() for n in range(200)]
    data, seen, after = "".join(f"{line}\n" for line in lines).encode(), [], {}
    while data:
        size = chance.randrange(1, 2000)
        segment.add(1, data[:size], 1.0)
        data = data[size:]
        (found,) = read(tmp_path, after=after)
        assert (found.is_open, found.is_cut) == (True, False)
        seen, after = seen + [text for _, text, _ in found.lines], {found.id: found.end}
    segment.close()
    assert seen == lines
    for tail in (0, 1, chance.randrange(200), 500):
        (found,) = read(tmp_path, tail=tail)
        assert [text for _, text, _ in found.lines] == (lines[-tail:] if tail else [])
        assert (found.is_cut, found.end) == (False, after[found.id])


def test_no_link_is_followed_and_old_files_go(tmp_path):
    folder, other = tmp_path / "output", tmp_path / "other"
    folder.mkdir()
    other.mkdir()
    (private := other / "job@0@1@start@0").write_text("1 private\n")
    (folder / "job@0@2@start@0").symlink_to(private)
    os.link(private, folder / "job@0@3@start@0")
    os.mkfifo(folder / "job@0@4@start@0")
    assert read(tmp_path) == []
    os.utime(folder / "job@0@4@start@0", (1, 1))
    recorder.Segment(str(folder), "job@0@5@start").close()
    assert not (folder / "job@0@4@start@0").exists()
    store = OutputStore(tmp_path / "agent.sock")
    for file in folder.iterdir():
        os.utime(file, (1, 1), follow_symlinks=False)
    store.prune()
    assert os.listdir(folder) == []
    folder.rmdir()
    folder.symlink_to(other)
    os.utime(private, (1, 1))
    store.prune()
    assert read(tmp_path) == []
    assert private.exists()
