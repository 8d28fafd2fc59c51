"""Whether this controller is the one that acts."""

from gridctl.errors import Refused

#: Each term has its own range of fences, so agents refuse whatever an earlier leader still sends.
FENCES_PER_TERM = 1_000_000


class NotLeader(Refused):
    """Nothing was done, so the request may be repeated at the URL `leader` ("" while there is none)."""

    def __init__(self, text: str, leader: str) -> None:
        super().__init__("not-leader", text)
        self.leader = leader


class Role:
    """The role of a home's only controller. `gridctl.control.failover` has that of one among several."""

    @property
    def name(self) -> str:
        """One of single, leader, standby."""
        return "single"

    @property
    def leader(self) -> str:
        """The leader's URL; empty if there is none, and for a single controller."""
        return ""

    @property
    def urls(self) -> list[str]:
        """The URLs of all controllers; empty for a single one."""
        return []

    @property
    def problem(self) -> str:
        """Why this controller can neither lead nor follow, e.g. without its database; else empty."""
        return ""

    @property
    def fence_min(self) -> int:
        """A fence above those of all earlier leaders."""
        return 0

    def finished_ranks(self, attempt: int) -> dict[str, int]:
        """Return the nodes whose launchers say that all their ranks have finished, with their number."""
        return {}

    def newest_attempt(self) -> int:
        """Return the newest attempt in which any launcher, also a lost one, has started a rank."""
        return 0

    def lost_nodes(self) -> set[str]:
        """Return the nodes that have dropped out of the election, so that no controller runs there."""
        return set()

    def lost_without_ranks(self) -> set[str]:
        """Return those of the `lost_nodes` that are known to have had no rank of the job's newest attempt."""
        return set()

    async def admit(self, *, write: bool) -> None:
        """Call before serving a request. A read then sees every write that the leader has acknowledged.

        Raises:
            NotLeader: for a write on a standby.
            Refused: `no-database`, for a write.
        """

    def check_leads(self) -> None:
        """Raise `Refused` unless this controller may act at this moment."""
