"""Finds a home's controller, or starts it: a process of its own, detached, with a log of its own."""

import contextlib
import fcntl
import os
import sys
import time

from gridctl.client.api import Client, listens
from gridctl.errors import GridctlError, Hangs, Unanswered
from gridctl.home import Home

#: Importing, reading the journal and asking every node once, on a loaded machine.
START_S = 60.0
POLL_S = 0.05
TAIL_BYTES = 1500


def ensure_running(home: Home) -> Client:
    """A client of the running controller; starts one if there is none.

    Raises `Unanswered`, `Hangs` where another one would only find the home taken, `ConfigError`.
    """
    if running := _running(home):
        return running
    from gridctl.config import load_fleet  # what only starting one needs costs 30 ms

    load_fleet(home)  # a mistake in it is said here, not by a process that nobody sees
    home.make_state()
    before = home.log.stat().st_size if home.log.exists() else 0
    try:
        child = _spawn(home)
    except OSError as error:
        raise Unanswered(f"no controller can be started in {home.state}: {error.strerror}") from None
    until_s = time.monotonic() + START_S
    while time.monotonic() < until_s:
        if running := _running(home):
            return running
        if child and os.waitpid(child, os.WNOHANG)[0]:
            child = 0
            if not _locked(home):  # else another one was faster, and is on its way
                break
        time.sleep(POLL_S)
    silent = Unanswered(f"the controller did not come up; the end of {home.log}:")
    silent.add_note(_tail(home, before))
    raise silent


def _running(home: Home) -> Client | None:
    """A client of the running controller, if there is one. Raises `Hangs`."""
    try:
        return connect_running(home)
    except Hangs:
        raise
    except Unanswered:
        return None


def connect_running(home: Home) -> Client:
    """A client of the running controller. Raises `Unanswered`, `Hangs`."""
    if not listens(home):
        raise Unanswered(
            f"no controller serves {home.socket}: `gridctl watch` is one, most commands start one"
        )
    client = Client(home)
    try:
        client.health()
    except BaseException:
        client.close()
        raise
    return client


def _spawn(home: Home) -> int:
    """The process id of a new controller in a session of its own, whose words go to the log."""
    command = [sys.executable, "-m", "gridctl.control", os.fspath(home.config), os.fspath(home.state)]
    appending = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    streams = [
        (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
        (os.POSIX_SPAWN_OPEN, 1, os.fspath(home.log), appending, 0o600),
        (os.POSIX_SPAWN_DUP2, 1, 2),
    ]
    return os.posix_spawn(sys.executable, command, os.environ, file_actions=streams, setsid=True)


def take_lock(home: Home, patience_s: float = 0.0) -> int:
    """The descriptor that makes a home one controller's.

    Raises `GridctlError` if another one still lives after `patience_s`.
    """
    fd = os.open(home.lock, os.O_RDWR | os.O_CREAT, 0o600)
    until_s = time.monotonic() + patience_s
    while True:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if time.monotonic() < until_s:
                time.sleep(POLL_S)
                continue
            os.close(fd)
            raise GridctlError(f"another controller works in {home.state}: a home has one") from None
    with contextlib.suppress(OSError):  # the lock holds without the number, also on a full disk
        os.ftruncate(fd, 0)
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)
    return fd


def _locked(home: Home) -> bool:
    try:
        os.close(take_lock(home))
    except GridctlError:
        return True
    return False


def _tail(home: Home, after: int) -> str:
    try:
        text = home.log.read_bytes()[after:][-TAIL_BYTES:].decode(errors="replace")
    except OSError as error:
        return str(error)
    return "".join(c if c.isprintable() or c == "\n" else "?" for c in text).strip() or "nothing: full disk?"
