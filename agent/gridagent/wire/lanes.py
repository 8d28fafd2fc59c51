"""The three traffic classes, and the marks that their packets carry."""

from typing import Literal, NamedTuple

from gridagent.wire.message import Count, Message

Lane = Literal["urgent", "replication", "background"]


class Marks(NamedTuple):
    """What switches (`dscp`) and the host's queues (`priority`, the socket's) classify by."""

    dscp: int
    priority: int

    @property
    def tos(self) -> int:
        """The byte in the IP header, without its two ECN bits."""
        return self.dscp << 2


#: Most urgent first: AF42, CS2, AF11. Each priority is the one that Linux derives from the DSCP, so it holds
#: wherever the kernel sets the DSCP again, and needs no privilege. Not EF, which switches often police.
LANES: dict[Lane, Marks] = {"urgent": Marks(36, 6), "replication": Marks(16, 0), "background": Marks(10, 2)}


class Pacing(Message):
    """How a node paces the copies of its checkpoints. Totals count from its checkpoint server's start."""

    copies: int = 0  #: that are running in the background lane
    limit_bytes_per_s: float | None = None  #: None: they are not held back
    backoffs: dict[str, int] = {}  #: how often the limit was lowered, by the sign of congestion
    promoted: dict[str, int] = {}  #: copies that left the background lane, by reason

    def __str__(self) -> str:
        parts = [f"held to {self.limit_bytes_per_s / 1e6:.0f} MB/s"] if self.limit_bytes_per_s else []
        for label, counts in (("backed off", self.backoffs), ("promoted", self.promoted)):
            if counts:
                parts.append(f"{label}: " + ", ".join(f"{why} ({count})" for why, count in counts.items()))
        return "; ".join(parts)


class Part(Message):
    """Where a request's body belongs in a snapshot."""

    upload: Count  #: a later upload has a higher number
    offset: Count


class Receipt(Message):
    """The response to a part."""

    stored: bool = False  #: the whole snapshot is


class PathChange(Message):
    """Snapshots or checkpoints have left a path to a peer, or use it again."""

    traffic: str
    peer: str
    path: str
    t_unix_s: float
    moved_to: str = ""  #: "": the path is back
    why: str = ""

    def __str__(self) -> str:
        if not self.moved_to:
            return f"{self.traffic} use the path {self.path} to {self.peer} again"
        return f"{self.traffic} lost the path {self.path} to {self.peer} ({self.why}); using {self.moved_to}"
