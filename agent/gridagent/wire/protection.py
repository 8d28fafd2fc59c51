"""What keeps a rank's state beyond its process: a spare that follows it, snapshots elsewhere."""

from typing import Annotated

import msgspec

from gridagent.wire.checkpoint import DEFAULT_TENANT, Saving
from gridagent.wire.message import Count, Message, Series

#: Where a snapshot may lie, the nearest first.
TIERS = ("memory", "disk", "remote")


class Cadence(Message):
    """Every how many steps a snapshot goes where; 0: never. The others are multiples of `memory_steps`."""

    memory_steps: Count = 0  #: into the memory of the rank's node and of its buddy
    disk_steps: Count = 0
    remote_steps: Count = 0
    keep: Annotated[int, msgspec.Meta(ge=2)] = 4  #: so many of a rank stay on disk and in the remote store


class Replication(Message):
    """How one rank's snapshots are kept."""

    series: Series
    cadence: Cadence
    buddy: str = ""  #: the node whose agent gets each; "": there is no other
    buddy_url: str = ""
    #: Epoch and step of each time that the job went back: later steps, up to that epoch, are not its past.
    rewinds: list[list[int]] = []


class Snapshot(Message):
    """All of one rank's state before `step`. Those of one series, epoch and step belong together."""

    series: Series
    rank: Count
    epoch: Count
    step: Count
    tier: str = "memory"
    bytes: int = 0


class Protection(Message):
    """What can be done for a job when this rank, or another one, dies."""

    attempts: bool = False  #: it stands then, and keeps its process
    buddy: int = -1  #: the rank that keeps its memory, and speaks for it when it is dead
    sharded: bool = False  #: its parameters and optimizer are not those of its ward
    shrinks: bool = False  #: its script can take a dead rank's batches on
    absent: list[int] = []  #: ranks without which the job goes on
    replication: Replication | None = None
    trouble: str = ""  #: why its last snapshot was not kept as it should be
    given_up: list[str] = []  #: sessions of spares that it has stopped feeding
    saving: Saving | None = None  #: its checkpoints
    resuming: bool = False  #: it does not train before it has been given one
    tenant: str = DEFAULT_TENANT
    portion: int = 0  #: its micro-batches of a step, while they are not dealt out evenly


class Following(Message):
    """How a spare follows a rank, as of its last change of state."""

    handover: str  #: that it was specialised for
    job: str
    rank: int
    leader: str  #: session of the rank's process
    standby: bool  #: it stays, to take over when that dies; else it is there for one planned swap
    state: str = "copying"  #: hot: equal at every boundary; orphaned: it hears nothing any more
    step: int = -1  #: the last boundary at which it had all; -1: none yet
    tail: bool = False  #: orphaned: it has that step's gradients too, and they have always been enough
    why: str = ""  #: it is orphaned
