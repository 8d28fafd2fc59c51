"""Run py-spy. It only reads a process's memory, and never pauses it. Functions raise `Unread`."""

import os
import re
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from gridctl.diagnose.job.frames import training_thread
from gridctl.diagnose.job.py_spy import RANK_VARIABLES

_RATE_PER_S = 40
_THREAD = re.compile(r'Thread (\w+)(?: "(.*)")?')
_FORBIDDEN = (
    "this user may not read the stacks: run `sudo sysctl kernel.yama.ptrace_scope=0`, or run gridctl with"
    " sudo; a container needs --cap-add SYS_PTRACE"
)
#: Innermost first.
Frames = tuple[str, ...]


class Unread(Exception):
    """Its text says why no stack could be read, and what to do."""


class Samples(NamedTuple):
    """Of the thread that trains."""

    thread_id: int  #: the kernel's; 0: unknown
    stacks: Counter[Frames]


def stack_of(pid: int, until_s: float) -> Frames:
    """Return where the training thread is now."""
    threads = _dump(pid, until_s)
    stacks = {at: _frames(thread["frames"], "filename") for at, thread in enumerate(threads)}
    main = next((at for at, one in enumerate(threads) if one["thread_name"] == "MainThread"), len(stacks) - 1)
    return stacks[training_thread(stacks, main)] if stacks else ()


def rank_of(pid: int, until_s: float) -> int:
    """Return the number in the outermost variable that is named like a rank, or -1."""
    frames = (frame for thread in _dump(pid, until_s, "--locals") for frame in reversed(thread["frames"]))
    values = (one["repr"] for f in frames for one in f["locals"] or () if one["name"] in RANK_VARIABLES)
    return next((int(value) for value in values if re.fullmatch("[0-9]{1,7}", value or "")), -1)


def sample(pid: int, duration_s: int, until_s: float) -> Samples:
    """Return where the training thread is during some seconds."""
    with tempfile.TemporaryDirectory(prefix="gridctl-stacks-") as folder:
        path = Path(folder, "samples.json")
        options = [f"--duration={duration_s}", f"--rate={_RATE_PER_S}", "--idle", "--full-filenames"]
        _run(pid, ["record", *options, "--format=speedscope", f"--output={path}"], until_s)
        document = _decoded(path.read_bytes() if path.exists() else b"")
    frames = _frames(document["shared"]["frames"], "file")
    threads: dict[str, Counter[Frames]] = {}
    for profile in document["profiles"]:
        threads[profile["name"]] = Counter(
            tuple(frames[at] for at in one[::-1]) for one in profile["samples"]
        )
    usual = {name: stacks.most_common(1)[0][0] for name, stacks in threads.items() if stacks}
    if not usual:
        raise Unread("py-spy has taken no sample")
    main = next((name for name in usual if '"MainThread"' in name or f" {pid} " in name), next(iter(usual)))
    name = training_thread(usual, main)
    number = named[1] if (named := _THREAD.search(name)) else ""
    return Samples(int(number) if number.isdecimal() else 0, threads[name])


def _frames(frames: list[dict[str, Any]], file_key: str) -> Frames:
    return tuple(f"{frame[file_key]}:{frame['line']} in {frame['name']}" for frame in frames)


def _dump(pid: int, until_s: float, *options: str) -> Any:
    return _decoded(_run(pid, ["dump", "--json", *options], until_s))


def _decoded(data: bytes) -> Any:
    try:
        return msgspec.json.decode(data)
    except ValueError:
        raise Unread("py-spy has written no result") from None


def _run(pid: int, words: list[str], until_s: float) -> bytes:
    try:
        os.close(os.open(f"/proc/{pid}/mem", os.O_RDONLY))  # the kernel checks this as it does for py-spy
    except PermissionError:
        raise Unread(_FORBIDDEN) from None
    except OSError:
        raise Unread("a process has ended meanwhile") from None
    folders = os.pathsep.join([sysconfig.get_path("scripts"), os.environ.get("PATH", os.defpath)])
    if (program := shutil.which("py-spy", path=folders)) is None:
        raise Unread("py-spy is not installed: run `pip install py-spy`")
    try:
        done = subprocess.run(
            [program, *words, "--nonblocking", f"--pid={pid}"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=max(0.0, until_s - time.monotonic()),
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise Unread("py-spy has not answered in time") from None
    if done.returncode:
        why = done.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise Unread(f"py-spy has failed: {why}")
    return done.stdout
