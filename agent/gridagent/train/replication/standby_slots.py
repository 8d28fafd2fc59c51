"""A hot standby's copies of its rank's last slots. They serve when the rank's node is lost with its own."""

from torch import Tensor

from gridagent import wire
from gridagent.train.rank.inventory import StateEntry
from gridagent.train.transport.partial import Head
from gridagent.wire.protection import SLOT

#: The rank may have ended a step of which another rank has no slot yet.
_KEPT = 2


class StandbySlots:
    """In host memory. The standby's live state cannot serve, since it moves on with each update."""

    def __init__(self) -> None:
        self._slots: dict[tuple[int, int], tuple[Head, dict[str, StateEntry]]] = {}  #: the newest last
        self._sums: dict[str, str] = {}  #: of the newest's tensors

    @property
    def boundaries(self) -> list[tuple[int, int]]:
        """The generation and step of each."""
        return list(self._slots)

    def get(self, wanted: wire.Snapshot) -> tuple[Head, dict[str, StateEntry]] | None:
        """Return a slot as `slot_format.read` does; None if it is not here."""
        return self._slots.get((wanted.epoch, wanted.step)) if wanted.tier == SLOT else None

    def keep(self, ended: Head, entries: dict[str, StateEntry], sums: dict[str, str]) -> None:
        """Copy what the rank's own slot holds of its whole state at a boundary.

        Args:
            ended: The rank's header for that boundary.
            entries: Its whole state.
            sums: The checksums of its tensors. Those that are as before, such as frozen ones, are not copied.
        """
        self._slots = dict(list(self._slots.items())[1 - _KEPT :])
        last = next((copies for _, copies in reversed(self._slots.values())), {})
        elsewhere = set(ended.elsewhere)
        copies = {
            name: last[name]
            if name in last and sums.get(name, "new") == self._sums.get(name)
            else _copy(entry)
            for name, entry in entries.items()
            if name not in elsewhere
        }
        rest_bytes = sum(entries[name].nbytes for name in elsewhere)
        head = Head(
            "slot",
            ended.step,
            kept=ended.elsewhere,
            sharers=ended.sharers,
            t_unix_s=ended.t_unix_s,
            rest_bytes=rest_bytes,
        )
        self._slots[ended.slot_generation, ended.step] = head, copies
        self._sums = sums


def _copy(entry: StateEntry) -> StateEntry:
    if not isinstance(entry.data, Tensor):
        return entry
    return StateEntry(entry.name, entry.category, entry.data.detach().to("cpu", copy=True))
