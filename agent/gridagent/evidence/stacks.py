"""Dump the ranks' stacks: Python frames from py-spy, and each thread's kernel state from /proc."""

import contextlib
import os
from pathlib import Path

from gridagent.common.redact import redacted_argv, redacted_text
from gridagent.evidence.tools import find, run

THREADS_MAX = 512
FILE_BYTES_MAX = 16 << 10
PY_SPY_S = 15.0
#: Read for each thread; `stack` needs the privilege to see kernel frames.
FILES = ("comm", "wchan", "syscall", "stack")


def dump_process(pid: int, folder: str, bytes_max: int, seconds: float) -> tuple[bytes, str]:
    """Return a process's stacks and a note on what is missing. Raises `OSError` if it has exited."""
    process = Path("/proc") / str(pid)
    argv = process.joinpath("cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
    parts = [f"process {pid}: {' '.join(redacted_argv(argv))}\n", _read(process / "status")]
    python, missing = _python(pid, folder, bytes_max // 2, min(PY_SPY_S, seconds))
    parts += ["\n== Python\n", python or f"none: {missing}\n", "\n== threads (kernel view)\n"]
    threads = sorted(os.listdir(process / "task"), key=int)
    for thread in threads[:THREADS_MAX]:
        parts.append(f"-- thread {thread}\n")
        for name in FILES:
            text = _read(process / "task" / thread / name)
            parts.append(f"{name}: {text.rstrip()}\n" if text else "")
    if len(threads) > THREADS_MAX:
        missing = f"{missing}; truncated after {THREADS_MAX} of {len(threads)} threads".lstrip("; ")
    return "".join(parts).encode()[:bytes_max], missing


def _python(pid: int, folder: str, bytes_max: int, seconds: float) -> tuple[str, str]:
    """Return the Python frames without pausing the process: a killed py-spy would leave it stopped."""
    program = find("py-spy")
    if program is None:
        return "", "py-spy is not installed on this node: pip install py-spy"
    command = [program, "dump", "--nonblocking", "--pid", str(pid)]
    data, problem = run(command, folder, bytes_max, seconds)
    text = redacted_text(data.decode(errors="replace"))
    return ("", f"{problem}: {text.strip()[:400]}") if problem else (text, "")


def _read(path: Path) -> str:
    with contextlib.suppress(OSError), path.open("rb") as file:
        return file.read(FILE_BYTES_MAX).decode(errors="replace")
    return ""
