"""Send this process's output, and its children's, through a recorder, and tell that whose output it is."""

import contextlib
import fcntl
import os
import select
import socket
import subprocess
import sys
import termios
import time
from collections.abc import Sequence
from pathlib import Path

from gridagent.common.redact import own_secrets
from gridagent.node.output.recorder import FLUSH, copy_size
from gridagent.wire.rehearsal import is_rehearsal

#: With 0, output is neither passed through a recorder nor kept.
SWITCH = "GRIDAGENT_LOGS"
FOLDER = "output"
#: The name of the recorder's abstract socket. It ends in the identity of the pipe that leads there.
_SOCKET = "GRIDAGENT_OUTPUT_SOCKET"
_START_S, _DRAIN_S = 5.0, 20.0
#: It outlives the signals that are meant for the job, and is no child of it. If the recorder dies, `cat`
#: takes over, since a pipe without a reader would kill the job.
_SHELL = """trap '' HUP INT QUIT TERM USR1 USR2 ALRM XCPU XFSZ PIPE
exec 3<&0
("$@" || { SECOND cat <&3; cat <&3 >/dev/null; wait; }) &"""


def capture(agent_socket: Path, *, anew: bool = True) -> None:
    """Start a recorder; unless `anew`, only if the output reaches none yet. A failure changes nothing."""
    if not anew and _has_recorder():
        label()
        return
    os.environ.pop(_SOCKET, None)
    if os.environ.get(SWITCH) != "0":
        with contextlib.suppress(OSError, ValueError, termios.error), contextlib.ExitStack() as opened:
            _start(agent_socket.absolute().parent / FOLDER, opened)


def label(job: str = "", rank: int = 0, how: str = "start") -> None:
    """Have what follows kept as this rank's, or without a job not at all. Never waits, never fails."""
    if name := os.environ.get(_SOCKET):
        text = f"{job}@{rank}@{time.time_ns() // 1000}@{how}" if job and not is_rehearsal(job) else ""
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as recorder:
            recorder.sendto(text.encode(), socket.MSG_DONTWAIT, f"\0{name}")


def drain(wait_s: float = _DRAIN_S) -> None:
    """Wait until the recorder has passed on and kept all: a launcher may kill it once this process exits."""
    if name := os.environ.get(_SOCKET):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as recorder:
            recorder.bind("")  # any free name, for the answer
            recorder.settimeout(wait_s)
            recorder.sendto(FLUSH, f"\0{name}")
            recorder.recv(1)


def _identity(file: int | str) -> str:
    found = os.stat(file)
    return f"-{found.st_dev}.{found.st_ino}"


def _has_recorder() -> bool:
    """The variable alone may have come with a job's environment from elsewhere. A runner relays output."""
    with contextlib.suppress(OSError):
        files: tuple[int | str, ...] = (1, f"/proc/{os.getppid()}/fd/1")
        return any(os.environ.get(_SOCKET, "").endswith(_identity(file)) for file in files)
    return False


def open_channels(*, to_files: bool = False) -> list[tuple[int, int]]:
    """Return the ends of a channel for stdout, and of one for stderr unless one must keep their order."""
    if to_files:
        return [os.pipe(), os.pipe()]
    return [_channel(target) for target in ((1,) if _identity(1) == _identity(2) else (1, 2))]


def _channel(target: int) -> tuple[int, int]:
    """Return the ends of a pipe, or for a terminal those of another, so that colours and bars stay."""
    if not os.isatty(target):
        return os.pipe()
    reader, writer = os.openpty()
    modes = termios.tcgetattr(writer)
    modes[1] &= ~termios.OPOST  # the real terminal does that
    termios.tcsetattr(writer, termios.TCSANOW, modes)
    copy_size(target, writer)
    return reader, writer


def _start(folder: Path, opened: contextlib.ExitStack) -> None:
    def held(ends: Sequence[int]) -> Sequence[int]:
        for end in ends:
            opened.callback(os.close, end)
        return ends

    channels = list(map(held, open_channels()))
    ready, says_ready = held(os.pipe())
    name = f"gridagent-{os.urandom(16).hex()}{_identity(channels[0][1])}"
    # Above 3, which the script overwrites.
    passed = [
        fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 4) for end in (*(c[0] for c in channels[1:]), says_ready)
    ]
    *second, says_ready = held(passed)
    recorder = [sys.executable, "-I", "-S", str(Path(__file__).with_name("recorder.py")), str(folder), name]
    # sh can name no descriptor above 9.
    relays = [
        f"{{ cat >&2; cat >/dev/null; }} <{f'&{n}' if n < 10 else f'/proc/self/fd/{n}'} &" for n in second
    ]
    script = _SHELL.replace("SECOND", "".join(relays))
    subprocess.run(
        ["/bin/sh", "-c", script, "sh", *recorder, str(says_ready), "3", *map(str, second)],
        stdin=channels[0][0],
        pass_fds=[says_ready, *second],
        env={key: os.environ[key] for key in ("PATH", "LD_LIBRARY_PATH") if key in os.environ}
        | {f"SECRET_{number}": secret for number, secret in enumerate(own_secrets())},  # to redact them
        cwd="/",
        start_new_session=True,
        check=False,
    )
    if not select.select([ready], [], [], _START_S)[0]:
        return
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    os.dup2(channels[0][1], 1)
    os.dup2(channels[-1][1], 2)
    os.environ[_SOCKET] = name
