"""Where a process sits, how a node is slowed down, and what it has done under a test's load."""

from typing import Annotated

import msgspec

from gridagent.wire.message import Message

MICRO_BATCHES_MAX = 0xFFFF


class Launcher(Message):
    """The program that started a rank's process and watches it."""

    name: str  #: "torchrun", "srun" or "accelerate"
    supervised: bool = False  #: `gridagent exec` stays between the two, so the process may leave or die
    rendezvous: str = ""  #: torchrun's: "static" or "c10d"; "": not known
    serves_store: bool = False  #: this torchrun serves the store in which all meet
    nodes: int = 0


class Seat(Message):
    """What a process was started within."""

    allocation: str = ""  #: Slurm's job; the process ends with it
    slot_of: str = ""  #: the job whose `gridagent exec --spares` has started it, and will park the next
    fraction: str = ""  #: of a GPU, where it has no whole one: "MIG", "50 % by MPS", "2 shards"
    launcher: Launcher | None = None

    @property
    def managed(self) -> bool:
        """Then it is not for the agent to park another in its place."""
        return bool(self.allocation or self.slot_of)


class SupervisorStatus(Message):
    """A `gridagent exec` that stays under its launcher until the job ends, also once its rank has left."""

    job: str
    pid: int
    seat: Seat


class Portions(Message):
    """job.portions: how many of a step's micro-batches each rank computes."""

    counts: list[Annotated[int, msgspec.Meta(ge=1, le=MICRO_BATCHES_MAX)]]

    @classmethod
    def even(cls, total: int, ranks: int) -> "Portions":
        return cls([total // ranks + (rank < total % ranks) for rank in range(ranks)])


class PowerCap(Message):
    """gpu.cap, and what the status tells of it."""

    device: Annotated[str, msgspec.Meta(pattern=r"\Agpu:[0-9]{1,4}\Z")]
    uuid: str
    limit_w: Annotated[float, msgspec.Meta(ge=0, le=1e5)]  #: 0: as it was before the first cap
    before_w: float = 0.0


class LoadReport(Message):
    """node.load. Readings are by device and metric; a device that has told nothing since is not `after`."""

    status: int  #: of the command
    text: str
    before: dict[str, dict[str, float]]
    after: dict[str, dict[str, float]]
