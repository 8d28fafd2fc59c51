"""The three traffic classes, and the marks that their packets carry."""

from typing import Literal, NamedTuple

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
