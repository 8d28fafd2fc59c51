"""Notes on the end of a process, left in the agent's home by the process itself and by its parent.

They are files and not messages, so that they need no running agent. A note that cannot be written is lost:
it must never disturb training.
"""

import contextlib
import faulthandler
import os
import signal
import time
from pathlib import Path

import msgspec

from gridagent.inject.signals import has_native_handler
from gridagent.node.users.claims import SECONDS_MAX
from gridagent.node.users.untrusted import read_start

#: The signals with which a person or a scheduler asks a job to end.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
DETAIL_CHARS_MAX = 200
_FILE_BYTES_MAX = 1 << 16
_NOTES_MAX = 64
_APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC | os.O_NONBLOCK


class Note(msgspec.Struct, frozen=True):
    """One thing that happened to a process."""

    #: The reason of its `Farewell`; raised (an uncaught exception); stop (it was asked to end); status
    what: str
    t_unix_s: float
    detail: str = ""
    status: int | None = None  #: negative: a signal's number


def folder_of(socket: Path | str) -> Path:
    """Return the folder for the notes to the agent that listens on `socket`."""
    return Path(socket).parent / "exits"


def write(folder: Path, name: str, note: Note) -> None:
    """Add a note about a session, or about the child process whose pid is `name`."""
    detail = note.detail.encode(errors="replace").decode()
    if len(detail) > DETAIL_CHARS_MAX:
        detail = f"{detail[: DETAIL_CHARS_MAX - 1]}…"
    with contextlib.suppress(OSError):
        descriptor = _create(folder / f"{name}.notes")
        try:
            os.write(descriptor, msgspec.json.encode(msgspec.structs.replace(note, detail=detail)) + b"\n")
        finally:
            os.close(descriptor)


def write_child(folder: Path, name: int | str, status: int, stop: Note | None) -> None:
    """Note a child's exit status under its pid or session, and the note of a signal to its parent."""
    for note in filter(None, (stop, Note("status", time.time(), status=status))):
        write(folder, str(name), note)


def watch_stop_signals(folder: Path, session: str) -> None:
    """Have each stop signal that this process receives touch a file, and then act as it did before.

    A handler in Python would not run while the script waits in a collective. That of `faulthandler` does.
    """
    for number in STOP_SIGNALS:
        if signal.getsignal(number) == signal.SIG_IGN or has_native_handler(number):
            continue
        with contextlib.suppress(OSError):
            descriptor = _create(folder / f"{session}.{number.name}")
            faulthandler.register(number, descriptor, all_threads=False, chain=True)
            _mute_in_children(descriptor)


def read(folder: Path, name: str, uid: int | None = None) -> list[Note]:
    """Return the notes under a name, with the last arrival of each watched signal."""
    notes = []
    for number in STOP_SIGNALS:
        with contextlib.suppress(OSError):
            if (stat := (folder / f"{name}.{number.name}").lstat()).st_size:
                notes.append(Note("stop", stat.st_mtime, status=-number))
    for line in read_file(folder / f"{name}.notes", uid).splitlines()[-_NOTES_MAX:]:
        with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            notes.append(msgspec.json.decode(line, type=Note))
    return [note for note in notes if _is_plausible(note)]


def _is_plausible(note: Note) -> bool:
    return (
        abs(note.t_unix_s) < SECONDS_MAX
        and abs(note.status or 0) < 2**31
        and len(note.detail) <= DETAIL_CHARS_MAX
    )


def remove(folder: Path, name: str) -> None:
    """Delete the notes under a name."""
    for suffix in ("notes", *(number.name for number in STOP_SIGNALS)):
        with contextlib.suppress(OSError):
            (folder / f"{name}.{suffix}").unlink()


def retract(folder: Path, session: str) -> None:
    """Delete what a process has noted, since it trains again after it had finished."""
    with contextlib.suppress(OSError):
        (folder / f"{session}.notes").unlink()


def read_file(path: Path, uid: int | None = None) -> bytes:
    """Return the start of a file; nothing if it cannot be read. A FIFO at the path does not block."""
    return read_start(path, uid, _FILE_BYTES_MAX)


def _create(path: Path) -> int:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    return os.open(path, _APPEND, 0o600)


def _mute_in_children(descriptor: int) -> None:
    """A worker that the script forks and terminates is not the rank."""

    def mute() -> None:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, descriptor, inheritable=False)
        os.close(nowhere)

    os.register_at_fork(after_in_child=mute)
