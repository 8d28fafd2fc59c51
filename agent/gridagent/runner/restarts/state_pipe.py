"""Tell `gridctl launch` what its runner is doing, so that it knows even without an agent."""

import contextlib
import ctypes
import os
import signal
from collections.abc import MutableMapping

import msgspec

from gridagent.wire.levels import LevelStatus
from gridagent.wire.runner import (
    CONTINUED,
    HAS_FAILED,
    HAS_LEVEL,
    HAS_ROSTER,
    HAS_STARTED,
    HAS_VERDICT,
    PAUSES,
    SAVES,
    STATE_PIPE,
    SUSPENDED,
    End,
    FolderNews,
)

_PR_SET_PDEATHSIG = 1

#: A pipe takes 4,096 bytes whole, and JSON needs up to six for a character.
_NOTICE_CHARS_MAX = 600
#: The launcher's end is a socket, which takes more.
_ADVICE_CHARS_MAX = 4000


class StatePipe:
    """Writes a line "STATE STATUS" to `gridctl launch` for each change of the runner's state.

    Under any other launcher its `descriptor` is -1, and it does nothing.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._news: FolderNews | None = None
        self._pauses_of = 0
        if descriptor >= 0:
            os.set_inheritable(descriptor, False)
            os.set_blocking(descriptor, False)

    def tell(self, state: str, status: int) -> None:
        """Report a state, with the exit status of a rank that has failed."""
        self._write(f"{state} {status}")

    def tell_roster(self) -> None:
        """Report that a controller has seen all ranks of the job, and so can restart it."""
        self._write(HAS_ROSTER)

    def tell_started(self, attempt: int) -> None:
        self._write(f"{HAS_STARTED} {attempt}")

    def tell_suspended(self, is_suspended: bool) -> None:
        self._write(SUSPENDED if is_suspended else CONTINUED)

    def tell_pause(self, world_size: int) -> None:
        """Report that the rank of a job with so many may be pausing; with 0, that it is not."""
        if world_size != self._pauses_of:
            self._pauses_of = world_size
            self._write(f"{PAUSES} {world_size}")

    def tell_saving(self) -> None:
        self._write(SAVES)

    def tell_failure(self, notice: str) -> None:
        """Leave a notice to the launcher, which knows whether the job's log has the fault already."""
        self._write(f"{HAS_FAILED} {msgspec.json.encode(notice[:_NOTICE_CHARS_MAX]).decode()}")

    def tell_verdict(self, end: End) -> None:
        """Give the launcher what the job's last line must say, if there is anything."""
        if end.needs_person or end.doubts or end.diverged:
            short = msgspec.structs.replace(end, why=end.why[:_ADVICE_CHARS_MAX], node_ranks=[])
            self._write(f"{HAS_VERDICT} {msgspec.json.encode(short).decode()}")

    def tell_level(self, level: LevelStatus) -> None:
        """Report the level of rank 0, and whether it has had to step down."""
        self._write(f"{HAS_LEVEL} {msgspec.json.encode(level).decode()}")

    def folder_news(self) -> FolderNews | None:
        """Return the launcher's last; None if it sends none."""
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            while self._descriptor >= 0 and (lines := os.read(self._descriptor, 1 << 16).splitlines()):
                self._news = msgspec.json.decode(lines[-1], type=FolderNews)
        return self._news

    def _write(self, line: str) -> None:
        if self._descriptor >= 0:
            with contextlib.suppress(OSError):
                os.write(self._descriptor, f"{line}\n".encode())


def open_state_pipe(environ: MutableMapping[str, str]) -> StatePipe:
    """Return the pipe that the launcher has given this process, and keep its variable from the ranks."""
    descriptor = int(environ.pop(STATE_PIPE, "-1"))
    if descriptor >= 0:  # nobody else would end the rank of a launcher that was killed
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    return StatePipe(descriptor)
