"""What the schedulers say about each node, and how gridctl signs a drain. Pure."""

import re
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping

from gridctl.model.cluster.scheduler import NOTICE, SchedulerNode
from gridctl.model.cluster.slurm import Reservation

_SIGNED = re.compile(r"(gridctl: .* \[.*) ([0-9a-f]{4})\](?: : [Rr]eboot [a-z ]{1,16})*")
_CORDON_PREFIX = "gridctl: cordoned"
_SOON_S = 3600.0


def reason_of(who: str, why: str, incident: str) -> str:
    """Return a drain's reason. It ends in a checksum, so an edited reason no longer counts as ours."""
    text = f"gridctl: {why[:160]} [{who[:64]} {incident or '-'}"
    text = "".join(char if char.isprintable() and char != '"' else " " for char in text)
    return f"{text} {_checksum(text)}]"


def is_signed(reason: str) -> bool:
    """Return whether `reason_of` wrote all of this, ignoring the reboot progress that Slurm appends."""
    found = _SIGNED.fullmatch(reason)
    return found is not None and _checksum(found[1]) == found[2]


class SchedulerView:
    """The schedulers' nodes, and other people's reservations, at one point in time.

    A node can belong to both, as where Slurm runs in pods. Then an objection of either counts.
    """

    def __init__(
        self,
        nodes: Iterable[SchedulerNode] = (),
        reservations: Iterable[Reservation] = (),
        unknown: Mapping[str, str] | None = None,
    ) -> None:
        self.entries, self.reservations = list(nodes), list(reservations)
        self.unknown = dict(unknown or {})  #: scheduler -> why its entries may be out of date
        self._by_name: dict[str, list[SchedulerNode]] = defaultdict(list)
        self._reserved: dict[str, list[Reservation]] = defaultdict(list)
        for node in self.entries:
            self._by_name[node.name].append(node)
        for reservation in self.reservations:
            for name in reservation.nodes:
                self._reserved[name].append(reservation)

    @staticmethod
    def joined(views: list["SchedulerView"]) -> "SchedulerView":
        return SchedulerView(
            (node for view in views for node in view.entries),
            (reservation for view in views for reservation in view.reservations),
            {scheduler: why for view in views for scheduler, why in view.unknown.items()},
        )

    def of(self, name: str) -> list[SchedulerNode]:
        """Return the node as each scheduler that knows it reports it."""
        return self._by_name.get(name, [])

    def drained_by_others(self) -> dict[str, SchedulerNode]:
        """Return the nodes that somebody other than gridctl wants emptied."""
        return {node.name: node for node in self.entries if node.draining and not node.ours}

    def taken(self, name: str) -> str:
        """Return why the node must be left alone, e.g. someone's drain or comment, or ""."""
        for node in self.of(name):
            if node.why_not_work or (node.ours and not _mirrors_cordon(node)):
                return node.why_not_work or f"someone took {name} out of service: {node.reason}"
        return ""

    def why_busy(self, name: str) -> str:
        """Return a text if a scheduler runs a job on the node, else ""."""
        return next((f"{n.scheduler} has allocated {name} to a job" for n in self.of(name) if n.busy), "")

    def reserved(self, name: str, from_unix_s: float, until_unix_s: float) -> Reservation | None:
        """Return someone else's reservation of the node that overlaps this period, or None."""
        found = self._reserved.get(name, [])
        return next((r for r in found if r.start_unix_s <= until_unix_s and r.end_unix_s > from_unix_s), None)

    def why_barred(self, name: str, now_unix_s: float) -> str:
        """Return why no rank should move there, or "". Non-MAINT reservations may well be the job's own."""
        for node in self.of(name):
            if node.out and not _mirrors_cordon(node):  # cordons: trust the agent
                if node.scheduler == NOTICE:
                    return f"ranks must leave {name}: {node.reason}"
                return f"{name} is out of service in {node.scheduler}: {node.reason or 'no reason'}"
        for reservation in self._reserved.get(name, []):
            if (
                "MAINT" in reservation.flags
                and reservation.start_unix_s - _SOON_S <= now_unix_s < reservation.end_unix_s
            ):
                return f"{name} is in Slurm maintenance reservation {reservation.name}"
        return ""


def _mirrors_cordon(node: SchedulerNode) -> bool:
    return node.ours and node.reason.startswith(_CORDON_PREFIX)


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode()) & 0xFFFF:04x}"
