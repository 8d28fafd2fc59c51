"""A byte stream in cells that may be lost, repeated and reordered: what to send, and what is next. Pure."""

import heapq
from collections import OrderedDict

CELL_BYTES = 256 << 10
#: Sent and not yet handed to the reader. It bounds the memory at both ends.
WINDOW_BYTES = 16 << 20

Cell = bytes | bytearray  #: an empty one ends the stream


class Outbox:
    """Keeps each cell, by its offset in the stream, until the peer has acknowledged it."""

    def __init__(self) -> None:
        self.due: list[int] = []  #: a heap of the offsets that no healthy path has taken
        self._cells: OrderedDict[int, Cell] = OrderedDict()
        self._carriers: dict[int, str] = {}
        self._end = 0

    @property
    def has_room(self) -> bool:
        return self._end - next(iter(self._cells), self._end) < WINDOW_BYTES

    def add(self, cell: Cell) -> None:
        self._cells[self._end] = cell
        heapq.heappush(self.due, self._end)
        self._end += len(cell)

    def take(self, path: str) -> tuple[int, Cell]:
        """Give the oldest cell that is due to a path."""
        offset = heapq.heappop(self.due)
        self._carriers[offset] = path
        return offset, self._cells[offset]

    def take_back(self, path: str) -> None:
        """Make the cells of a lost path due again."""
        for offset in [offset for offset, carrier in self._carriers.items() if carrier == path]:
            del self._carriers[offset]
            heapq.heappush(self.due, offset)

    def acknowledge(self, offset: int) -> None:
        """Forget the cells before this offset."""
        while next(iter(self._cells), offset) < offset:
            self._carriers.pop(self._cells.popitem(last=False)[0], None)
        while self.due and self.due[0] < offset:
            heapq.heappop(self.due)


class Inbox:
    """Puts cells back in order, each once."""

    def __init__(self) -> None:
        self.offset = 0  #: of the first cell that has not been read whole
        self._cells: dict[int, Cell] = {}
        self._read_bytes = self._held_bytes = 0

    @property
    def has_ended(self) -> bool:
        return self.offset in self._cells and not self._cells[self.offset]

    def add(self, offset: int, cell: Cell) -> None:
        """Raises `ValueError` if the sender ignores the window."""
        if offset < self.offset or offset in self._cells:
            return
        if max(offset - self.offset, self._held_bytes) > WINDOW_BYTES + CELL_BYTES:
            raise ValueError("a cell lies outside the window")
        self._cells[offset] = cell
        self._held_bytes += len(cell)

    def peek(self) -> memoryview | None:
        """Return the next bytes, which are empty at the stream's end; None if they have not arrived."""
        cell = self._cells.get(self.offset)
        return None if cell is None else memoryview(cell)[self._read_bytes :]

    def consume(self, count: int) -> None:
        """Pass over so many of the bytes from `peek`."""
        self._read_bytes += count
        if self._read_bytes == len(self._cells[self.offset]):
            del self._cells[self.offset]
            self.offset += self._read_bytes
            self._held_bytes -= self._read_bytes
            self._read_bytes = 0
