"""The command that makes a spare a rank of a job with quorum steps."""

from gridagent.wire.message import Message
from gridagent.wire.quorum import Ticket
from gridagent.wire.session import LaunchSpec


class Rejoin(Message):
    """Command `rejoin`, to a parked spare whose key was admitted. Returns {"step"} once it trains."""

    handover: str
    launch: LaunchSpec
    ticket: Ticket
    gpu_by_local_rank: bool = False  #: as in `Specialise`
