"""The memory in which a rank keeps its last step reports, so that its agent has them even if it is killed.

The agent creates this memory without a name. It has the number of reports so far, and then a ring of cells.
The rank writes a cell after each step, with no system call. The agent reads them once the connection ends.
"""

import contextlib
import mmap
import os
import struct
from io import FileIO

import msgspec

from gridagent.inject.memfd import memfd_create
from gridagent.wire import StepEntry

#: The kind of the request with which a rank gets this memory.
ASK = "last_steps"
CELLS = 256
#: A cell has a byte with the size of its report, and then that.
_CELL_BYTES = 96
_COUNT = struct.Struct("=Q")
_SIZE_BYTES = _COUNT.size + CELLS * _CELL_BYTES

#: A step, after the generation in which it has ended.
Report = tuple[int, StepEntry]
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Report).decode


def create() -> FileIO:
    """Return new memory. Raises `OSError`."""
    file = FileIO(memfd_create("gridagent-steps"), "r+")
    file.truncate(_SIZE_BYTES)
    return file


class Writer:
    """The rank's end, for its training thread. Raises `OSError` or `ValueError` for a wrong file."""

    def __init__(self, file: FileIO) -> None:
        self._memory = mmap.mmap(file.fileno(), _SIZE_BYTES)
        self._count = memoryview(self._memory)[: _COUNT.size].cast("Q")

    def add(self, report: Report) -> None:
        """Keep a report. It is counted last, since the process may die at any moment."""
        data = _encode(report)
        count = self._count[0]
        at = _COUNT.size + count % CELLS * _CELL_BYTES
        self._memory[at] = len(data)
        self._memory[at + 1 : at + 1 + len(data)] = data
        self._count[0] = count + 1


def read(file: FileIO) -> list[Report]:
    """Return the reports, the oldest first. The rank may have written anything, or cut the file short."""
    memory = os.pread(file.fileno(), _SIZE_BYTES, 0).ljust(_SIZE_BYTES, b"\0")
    (count,) = _COUNT.unpack_from(memory)
    reports = []
    for number in range(max(0, count - CELLS + 1), count):  # the oldest cell may be half overwritten
        at = _COUNT.size + number % CELLS * _CELL_BYTES
        with contextlib.suppress(msgspec.MsgspecError, ValueError):
            reports.append(_decode(memory[at + 1 : at + 1 + memory[at]]))
    return reports
