"""The memory in which a rank keeps its *slots*: its state after each of its last few steps.

The agent creates this memory without a name, and keeps it when the rank's process dies. The rank writes it.
It has a header, then a *common part* with what all slots share, and then the slots.
The agent reads only the header. `train/slots/slot_format.py` knows what is inside the parts.
"""

import os
import struct
from typing import NamedTuple

#: A rank may begin a slot while a peer still copies the one before. The third is then the newest of both.
SLOT_COUNT = 3
HEADER_BYTES = 4096
#: A slot that has been fetched is a file: this mark, the size of the common part, that part, and the slot.
FILE_HEAD = struct.Struct("=16sq")
FILE_MARK = b"gridagent slot 1"
#: The header consists of 64-bit words. Two of them come before the slots' descriptions.
_IS_REVOKED, _COMMON_BYTES, _FIRST_SLOT = 0, 1, 2
_WORD_BYTES = 8


class Slot(NamedTuple):
    """How the header describes a slot."""

    step: int  #: the steps that were done; 0: the slot is empty, or being written
    generation: int
    offset_bytes: int
    size_bytes: int


class Header:
    """Reads and writes the first `HEADER_BYTES` of the memory."""

    def __init__(self, page: memoryview) -> None:
        self._words = page[:HEADER_BYTES].cast("q")

    @property
    def is_revoked(self) -> bool:
        """Whether the agent has asked for the memory back."""
        return bool(self._words[_IS_REVOKED])

    @property
    def common_bytes(self) -> int:
        return self._words[_COMMON_BYTES]

    @common_bytes.setter
    def common_bytes(self, size_bytes: int) -> None:
        self._words[_COMMON_BYTES] = size_bytes

    def slots(self) -> list[Slot]:
        """Return the slots that are whole."""
        found = (Slot(*self._words[_first_word(at) : _first_word(at + 1)]) for at in range(SLOT_COUNT))
        return [slot for slot in found if slot.step > 0]

    def clear(self, index: int) -> None:
        """Mark a slot as empty. Call it before writing into the slot."""
        self._words[_first_word(index)] = 0

    def commit(self, index: int, slot: Slot) -> None:
        """Mark a slot as whole. Its step is written last, since the process may die at any moment."""
        for at in reversed(range(len(slot))):
            self._words[_first_word(index) + at] = slot[at]


def read_header(descriptor: int) -> Header:
    """Return a copy of the header. Raises `OSError`."""
    return Header(memoryview(os.pread(descriptor, HEADER_BYTES, 0)))


def revoke(descriptor: int) -> None:
    """Ask the rank to free the memory. Raises `OSError`."""
    os.pwrite(descriptor, struct.pack("=q", 1), _IS_REVOKED * _WORD_BYTES)


def _first_word(index: int) -> int:
    return _FIRST_SLOT + index * len(Slot._fields)
