"""How a launcher reaches its job's folder: directly, through its host, or through a bucket."""

import math
from typing import Protocol

from gridagent.wire.heartbeats import Member
from gridctl.common.job_folder import Ending, JobFolder, Term
from gridctl.launch.records import Seat, members_folder


class Contact(Protocol):
    """What a launcher that does not lead needs of the folder. Methods raise `OSError`."""

    @property
    def may_lead(self) -> bool:
        """Whether this node has the folder itself now, and so could run the controller."""

    @property
    def confirmed_s(self) -> float:
        """Since when another node may be keeping the folder, unknown to this one; infinity if none can."""

    def write_heartbeat(self, member: Member) -> None:
        """Call it first in each round: the other methods may answer as of this moment."""

    def newest_term(self) -> tuple[int, Term | None]:
        """See `JobFolder.newest_term`."""

    def ending(self) -> Ending | None:
        """Return how the start has ended. Ask only once the node's runners have exited."""


class FolderContact:
    """The `Contact` of a node that mounts the folder."""

    confirmed_s = math.inf

    def __init__(self, job: JobFolder, seat: Seat, host: str = "") -> None:
        self.may_lead = host in ("", seat.node)
        self._job = job
        self._seat = seat

    def write_heartbeat(self, member: Member) -> None:
        self._job.files.overwrite(members_folder(self._job, self._seat.start) / self._seat.node, member)

    def newest_term(self) -> tuple[int, Term | None]:
        return self._job.newest_term()

    def ending(self) -> Ending | None:
        return self._job.ending(self._seat.start)
