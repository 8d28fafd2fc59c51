"""The memory in which a rank keeps its *slots*: its state after each of its last few steps.

The agent creates this memory without a name, and keeps it when the rank's process dies. The rank writes it.
It has a header, then a *common part* with what all slots share, and then the slots.
Each part begins with its *doubled* entries, which a rank on another node has too. The agent sends the rest.
The agent reads only the header. `train/slots/slot_format.py` knows what is inside the parts.
"""

import os
import struct
from typing import NamedTuple

#: A rank may begin a slot while a peer still copies the one before. The third is then the newest of both.
SLOT_COUNT = 3
HEADER_BYTES = 4096
#: A slot that has been fetched is a file. Its head has this mark, the size of the common part, and how much
#: is omitted at the start of that part and of the slot. The two parts follow.
FILE_HEAD = struct.Struct("=16sqqq")
FILE_MARK = b"gridagent slot 3"
#: The header consists of 64-bit words. Two of them come before the slots' descriptions.
_IS_REVOKED, _COMMON_BYTES, _FIRST_SLOT = 0, 1, 2
#: These come after them.
_WITHDRAWALS, _SENDING_COST, _SENDING_ORDER = 64, 65, 67
_WORD_BYTES = 8
_US_PER_S = 1e6


class Slot(NamedTuple):
    """How the header describes a slot."""

    step: int  #: the steps that were done; 0: the slot is empty, or being written
    generation: int
    offset_bytes: int
    size_bytes: int


class SendingOrder(NamedTuple):
    """What the rank wants its agent to send to the node's buddy."""

    doubled_common_bytes: int
    doubled_slot_bytes: int
    is_rare: int  #: not every slot is sent, so the agent must keep those that are
    steps: int  #: each slot whose step is a multiple of this; 0: none


class SendingCost(NamedTuple):
    """What one slot takes to reach the buddy, as the agent has measured it; zeros: unknown."""

    link_s: float
    processor_s: float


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

    @property
    def order(self) -> SendingOrder:
        return SendingOrder(*self._words[_SENDING_ORDER:][: len(SendingOrder._fields)])

    @order.setter
    def order(self, order: SendingOrder) -> None:
        for at, word in enumerate(order):
            self._words[_SENDING_ORDER + at] = word

    @property
    def sending_cost(self) -> SendingCost:
        return SendingCost(*(word / _US_PER_S for word in self._words[_SENDING_COST:_SENDING_ORDER]))

    @property
    def withdrawals(self) -> int:
        return self._words[_WITHDRAWALS]

    def withdraw(self) -> None:
        """Disown all copies of the slots so far. Call it after clearing them."""
        self._words[_WITHDRAWALS] += 1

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


def tell_sending_cost(descriptor: int, cost: SendingCost) -> None:
    """Let the rank know the cost. Raises `OSError`."""
    words = struct.pack("=qq", *(round(time_s * _US_PER_S) for time_s in cost))
    os.pwrite(descriptor, words, _SENDING_COST * _WORD_BYTES)


def _first_word(index: int) -> int:
    return _FIRST_SLOT + index * len(Slot._fields)
