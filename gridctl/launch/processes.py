"""The launcher as a process: the signals that it gets, and the descendants that it must not leave behind."""

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

import psutil

from gridagent.common.local.environment import TASK
from gridagent.runner.relay import Witness
from gridagent.runner.tree import Tree, descendants
from gridagent.wire.runner import STATE_PIPE
from gridctl.client.daemon import Daemon

_PR_SET_CHILD_SUBREAPER = 36
_ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
#: A recorder is still passing a rank's last lines on.
_RECORDERS_S = 3.0
_KILL_S = 10.0


class Signals:
    """Catches the signals that are meant for the ranks. Create it in the main thread.

    Args:
        more: further signals that end the job.
    """

    def __init__(self, more: Collection[int] = ()) -> None:
        self._ending = (*_ENDING, *more)
        self.ending = 0  #: the first that has told the launcher to end
        self._arrived: list[int] = []
        self.pipe, self._writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)  #: readable when there is news
        self._catch((*self._ending, signal.SIGUSR1, signal.SIGUSR2))

    def _catch(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            if signal.getsignal(number) != signal.SIG_IGN or number != signal.SIGHUP:  # as under nohup
                signal.signal(number, self._on_signal)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)  # it may arrive in another thread

    def wake(self) -> None:
        """Make `pipe` readable. For any thread."""
        with contextlib.suppress(OSError):
            os.write(self._writer, b"\0")

    def wait(self, pipes: Sequence[int], timeout_s: float) -> bool:
        """Wait for a signal, for `wake`, or until one of `pipes` is readable. False: the time is up."""
        return bool(select.select([self.pipe, *pipes], [], [], timeout_s)[0])

    def take(self) -> list[int]:
        """Return the signals that have arrived since the last call."""
        with contextlib.suppress(BlockingIOError):
            os.read(self.pipe, 1 << 16)
        arrived, self._arrived = self._arrived, []
        return arrived

    def wait_for_next(self, wait_s: float) -> None:
        """Wait for another signal that tells the launcher to end."""
        until_s = time.monotonic() + wait_s
        while (left_s := until_s - time.monotonic()) > 0 and set(self.take()).isdisjoint(_ENDING):
            self.wait([], left_s)

    def _on_signal(self, number: int, _frame: object) -> None:
        if number in self._ending:
            self.ending = self.ending or number
        self._arrived.append(number)


def adopt_orphans() -> None:
    """Become the parent of every descendant that loses its own, for `Processes.end_descendants`."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1)


class Processes:
    """The launcher's children on this machine."""

    def start_daemon(self, words: Sequence[str], log: Path, environ: Mapping[str, str]) -> Daemon:
        """Raises `OSError`."""
        return Daemon(words, log, environ)

    def start_runner(
        self, command: Sequence[str], environ: Mapping[str, str], state_pipe: int
    ) -> "subprocess.Popen[bytes]":
        """The runner gets a copy of the descriptor `state_pipe`. Raises `OSError`."""
        return subprocess.Popen(
            command,
            env={**environ, STATE_PIPE: str(state_pipe)},
            pass_fds=[state_pipe],
            start_new_session=True,  # or a terminal's Ctrl-C would reach it twice
        )

    def start_witness(self) -> Witness:
        return Witness(own_session=True)

    def descendants(self) -> list[int]:
        return descendants()

    def left_by_ranks(self) -> list[int]:
        """Return the descendants that a rank has started, such as an upload in the background."""
        found = []
        for pid in descendants():
            with contextlib.suppress(psutil.Error, OSError):
                if TASK in psutil.Process(pid).environ():
                    found.append(pid)
        return found

    def end_descendants(self, keep: Collection[int]) -> None:
        """Kill all descendants but those below `keep`, once the ranks' last lines have been passed on."""
        tree = Tree(-1, keep)
        until_s = time.monotonic() + _RECORDERS_S
        while tree.processes() and time.monotonic() < until_s:
            time.sleep(0.02)
        tree.kill(_KILL_S)


@contextlib.contextmanager
def ending_new_descendants() -> Iterator[None]:
    """Kill, at the end of the block, all processes that were started in it."""
    before = descendants()
    adopt_orphans()
    try:
        yield
    finally:
        Tree(-1, before).kill(_KILL_S)
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 0)
