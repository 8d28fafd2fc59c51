"""Copy a rank's state to host memory, for a snapshot or a checkpoint; most of it beside the next step.

Only the optimizer's step writes the optimizer's moments, so they are copied during the next forward and
backward pass, and that step waits for them. A script may write all else at any time, so that is copied at the
boundary.
"""

import threading
from collections.abc import Callable
from typing import Generic, TypeVar

from gridagent.train.common import device
from gridagent.train.rank.inventory import StateEntry, StateError
from gridagent.train.rank.write_check import WriteCheck
from gridagent.train.transport import partial

T = TypeVar("T")


class TornError(StateError):
    """A tensor was written to while it was being copied."""


class HostCopy(Generic[T]):
    """Create it at the boundary, and call `finish` in another thread.

    Args:
        copy: copies one entry to its place.
        stream: names the device's stream for `finish`.
        overlaps: leave the optimizer's moments to `finish`.
    """

    def __init__(
        self, entries: list[StateEntry], copy: Callable[[StateEntry], T], stream: str, *, overlaps: bool
    ) -> None:
        self.is_done = threading.Event()  #: set once no live tensor is read any more
        self._copy = copy
        self._stream = stream
        self._copies: dict[int, T] = {}  #: by the entry's index
        self._live: dict[int, StateEntry] = {}  #: those that are not copied yet
        for at, entry in enumerate(entries):
            if overlaps and entry.category == "optimizer" and partial.is_trained(entry):
                self._live[at] = entry
            else:
                self._copies[at] = copy(entry)
        self._check = WriteCheck(self._live.values())
        self._boundary = device.record_event()

    def finish(self) -> list[T]:
        """Return the copies in order. This object keeps no reference to them. Raises `TornError`."""
        copies = self._copies
        self._copies = {}
        try:
            with device.after(self._boundary, self._stream):  # the last optimizer step may only be queued
                for at, entry in self._live.items():
                    copies[at] = self._copy(entry)
                if written := self._check.written():
                    raise TornError(f"{written} was written outside the optimizer's step while it was copied")
        finally:
            self.is_done.set()
        return [copies[at] for at in sorted(copies)]


def on_host(entry: StateEntry) -> StateEntry:
    """Return a copy of an entry in new host memory."""
    if isinstance(entry.data, bytes):
        return entry
    return StateEntry(entry.name, entry.category, entry.data.to("cpu", copy=True))
