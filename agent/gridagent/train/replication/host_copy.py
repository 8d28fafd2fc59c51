"""Copy a rank's state to host memory, most of it beside the next step.

Only the optimizer's step writes the optimizer's moments, so they are copied during the next forward and
backward pass, and that step waits for them. A script may write all else at any time, so that is copied at the
boundary.
"""

import threading
from dataclasses import replace

from gridagent.train import device
from gridagent.train.state.inventory import StateEntry, StateError
from gridagent.train.state.write_check import WriteCheck
from gridagent.train.transport import partial


class TornError(StateError):
    """A tensor was written to while it was being copied."""


class HostCopy:
    """Create it at the boundary, and call `finish` in another thread.

    Args:
        overlaps: leave the optimizer's moments to `finish`.
    """

    def __init__(self, entries: list[StateEntry], *, overlaps: bool) -> None:
        self.is_done = threading.Event()  #: set once no live tensor is read any more
        self._entries = list(entries)
        self._live: list[int] = []  #: the indexes of the entries that are not copied yet
        for at, entry in enumerate(entries):
            if overlaps and entry.category == "optimizer" and partial.is_trained(entry):
                self._live.append(at)
            else:
                self._entries[at] = _on_host(entry)
        self._check = WriteCheck(entries[at] for at in self._live)
        self._boundary = device.record_event()

    def finish(self) -> list[StateEntry]:
        """Return the copies, to which this object keeps no reference. Raises `TornError`."""
        entries, self._entries = self._entries, []
        try:
            with device.after(self._boundary, "snapshots"):
                for at in self._live:
                    entries[at] = _on_host(entries[at])
                if written := self._check.written():
                    raise TornError(f"{written} was written outside the optimizer's step")
        finally:
            self.is_done.set()
        return entries


def _on_host(entry: StateEntry) -> StateEntry:
    if isinstance(entry.data, bytes):
        return entry
    return replace(entry, data=entry.data.to("cpu", copy=True))
