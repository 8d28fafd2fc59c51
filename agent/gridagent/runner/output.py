"""Pass on the output of a runner's child, and keep its end to explain a failure."""

import contextlib
import os
import re
import select
import threading
import time
from collections.abc import Callable, Sequence

from gridagent.node.output.recorder import copy_size, unread_bytes

_TAIL_BYTES = 32 << 10
_READ_BYTES = 64 << 10
#: Output that is older than this when the process ends says nothing about why.
_TAIL_S = 60.0
#: How long to wait for the end of a process's output, whose pipes its children may hold open; and how long
#: for a slow reader to take the rest.
_DRAIN_S, _BACKLOG_S = 1.0, 20.0
#: How long to wait for the end of a line. On a terminal, a progress bar or a prompt must show at once.
_LINE_S, _TERMINAL_LINE_S = 0.5, 0.01
_STDERR = 2
_TRACEBACK = b"Traceback (most recent call last)"
_ITERATION = re.compile(rb" iteration +([0-9]{1,12})/ *[0-9]+ \|([^\n]*)\n")
_LOSS = re.compile(rb"\| (?:lm )?loss: (\S+) \|")
Writer = Callable[[int, bytes], None]


class Output:
    """The output of one process. A thread for each pipe copies it, counts it and keeps its end.

    Args:
        pipes: The read ends of its stdout and stderr. Each is closed when its last writer has gone.
        is_held: Pass nothing on until `release`.
        write: Gets the number of the stream and its data. By default, that goes to this process's own.
    """

    def __init__(self, pipes: Sequence[int], *, is_held: bool = False, write: Writer | None = None) -> None:
        self._write = write or write_whole
        self._held: list[tuple[int, bytes]] | None = [] if is_held else None  #: targets and their data
        self.size_bytes = 0
        self._tail = b""
        self._tail_s = 0.0
        self._error_tail = b""
        self._is_traceback_on_stderr = False  #: the last traceback that it printed went to stderr
        self._iteration: tuple[int, float | None] = (0, None)
        self._lock = threading.Lock()
        self._pipes = set(pipes)  #: the pipes that are still open
        self._writing: set[int] = set()
        self._copiers = [
            threading.Thread(target=self._copy, args=(pipe, target), daemon=True)
            for target, pipe in enumerate(pipes, 1)
        ]
        for copier in self._copiers:
            copier.start()

    @property
    def iteration(self) -> tuple[int, float | None]:
        """The step and the loss that the process has last printed, as far as they can be read."""
        self._iteration = last_iteration(self._tail) or self._iteration
        return self._iteration

    def divert(self, write: Writer) -> None:
        """Give all further output to `write`."""
        self._write = write

    def release(self) -> None:
        """Pass on what was held back, and all that follows."""
        with self._lock:
            for target, data in self._held or ():
                self._write(target, data)
            self._held = None

    def drain(self) -> None:
        """Wait, for a limited time, until the rest of the output is passed on."""
        began_s = time.monotonic()
        for copier in self._copiers:
            copier.join(max(0.0, began_s + _DRAIN_S - time.monotonic()))
        copied_bytes = -1
        while self._has_backlog() and copied_bytes != self.size_bytes:  # no change: nobody reads
            if time.monotonic() > began_s + _BACKLOG_S:
                break
            copied_bytes = self.size_bytes
            until_s = time.monotonic() + _DRAIN_S
            for copier in self._copiers:
                copier.join(max(0.0, until_s - time.monotonic()))

    def recent_tail(self) -> str:
        """Return the end of the output, or "" if it is old."""
        # The two pipes are read separately, so a line of stdout can land in the middle of a traceback.
        tail = self._error_tail if self._is_traceback_on_stderr and _TRACEBACK in self._tail else self._tail
        return tail.decode(errors="replace") if time.monotonic() - self._tail_s < _TAIL_S else ""

    def _has_backlog(self) -> bool:
        with self._lock:
            return bool(self._writing) or any(map(unread_bytes, self._pipes))

    def _copy(self, pipe: int, target: int) -> None:
        is_terminal = os.isatty(pipe)
        while data := read_lines(pipe, _TERMINAL_LINE_S if is_terminal else _LINE_S):
            with self._lock:
                self._writing.add(pipe)
                self.size_bytes += len(data)
                self._tail = (self._tail + data)[-_TAIL_BYTES:]
                self._tail_s = time.monotonic()
                if target == _STDERR:
                    self._error_tail = (self._error_tail + data)[-_TAIL_BYTES:]
                if _TRACEBACK in data:
                    self._is_traceback_on_stderr = target == _STDERR
                held = self._held
                if held is not None and self.size_bytes <= _TAIL_BYTES:
                    held.append((target, data))
            if held is None:
                self._write(target, data)
            self._writing.discard(pipe)
            if is_terminal:
                copy_size(target, pipe)
        with self._lock:
            self._pipes.discard(pipe)
            os.close(pipe)


def write_whole(target: int, data: bytes) -> None:
    """Write all of it, or give up without a word."""
    with contextlib.suppress(OSError):  # the launcher is gone, or the log's disk is full
        while data:
            data = data[os.write(target, data) :]


def _read(pipe: int) -> bytes:
    with contextlib.suppress(OSError):  # a terminal ends with an error, not with EOF
        return os.read(pipe, _READ_BYTES)
    return b""


def read_lines(pipe: int, wait_s: float = _LINE_S) -> bytes:
    """Read, and wait briefly for the end of a line, so that stdout and stderr do not mix within one."""
    data = _read(pipe)
    readable = select.poll()
    readable.register(pipe, select.POLLIN)
    until_s = time.monotonic() + wait_s
    while 0 < len(data) < _READ_BYTES and not data.endswith(b"\n"):
        left_s = until_s - time.monotonic()
        if left_s <= 0 or not readable.poll(1e3 * left_s) or not (more := _read(pipe)):
            break
        data += more
    return data


def last_iteration(output: bytes) -> tuple[int, float | None] | None:
    """Return the iteration in Megatron-LM's last whole line, and its loss (maybe NaN) if it has one."""
    if not (lines := _ITERATION.findall(output)):
        return None
    step, rest = lines[-1]
    with contextlib.suppress(ValueError):
        if found := _LOSS.search(b"|" + rest):
            return int(step), float(found[1])
    return int(step), None
