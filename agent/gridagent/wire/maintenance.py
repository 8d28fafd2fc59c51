"""Messages about how a process was launched, about throttling a node, and about load tests."""

from typing import Annotated

import msgspec

from gridagent.wire.message import Message

MICRO_BATCHES_MAX = 0xFFFF


class Launcher(Message):
    """The program that started a rank's process and watches it."""

    name: str  #: "torchrun", "srun", "deepspeed", "accelerate" or "gridctl launch"
    supervised: bool = False  #: `gridagent exec` runs between the two, so the process may exit or die
    rendezvous: str = ""  #: torchrun's: "static" or "c10d"; "": unknown
    serves_store: bool = False  #: this torchrun hosts the rendezvous store
    nodes: int = 0


class Gpu(Message):
    """The GPU of a rank or a spare, as its process sees it."""

    uuid: str
    pci: str = ""  #: domain, bus and device, such as "0000:17:00"
    index: int = 0  #: among the GPUs that the process sees
    visible: int = 1  #: how many it sees
    by_local_rank: bool = False  #: `index` is its LOCAL_RANK


class PodRef(Message):
    """The pod of an Indexed Job in which a process runs."""

    namespace: str
    name: str
    uid: str


#: The `Launcher.name` of gridctl's own.
OWN_LAUNCHER = "gridctl launch"


class Seat(Message):
    """The allocation, launcher and GPU with which a process was started."""

    allocation: str = ""  #: Slurm's job; the process ends with it
    slot_of: str = ""  #: the job whose `exec --spares` or `pod` started it, and will park the next spare
    fraction: str = ""  #: its share of a GPU, if less than a whole one: "MIG", "50 % by MPS", "2 shards"
    launcher: Launcher | None = None
    gpu: Gpu | None = None
    pod: PodRef | None = None
    keyed_store: bool = False  #: always set, or a controller of 0.4.0 would not authenticate the store
    home: str = ""  #: of a rank: the Slurm job, or the UID of the Kubernetes Job, that its job was started in
    requeues: int = 0  #: how often Slurm had started `home` before
    borrowed: bool = False  #: it was parked outside its job, so neither launcher nor scheduler ends it
    pool: bool = False  #: it only holds a GPU of the site's pool, for spares that its agent starts
    lent_by: str = ""  #: the session of the pool's process whose GPU it has
    lent_to: str = ""  #: of both: the only job that may use it
    task: str = ""  #: by which the process that has started its command knows it, in any pid namespace
    program: str = ""  #: where its wrapper must stop to become a spare: see `runner/hook.py`
    #: The agent sets it. "around": gridagent has started the process's container, and so can start another;
    #: "inside": somebody else has; "": it is in the agent's root folder, or too old to say.
    container: str = ""
    warm_as: int = -1  #: of a spare: the rank as which it has imported the script's libraries

    @property
    def managed(self) -> bool:
        """Whether Slurm or a launcher owns the process, so that the agent must not park a replacement."""
        return bool(self.allocation or self.slot_of or self.pool or self.lent_by)

    @property
    def is_of_gridctl_launch(self) -> bool:
        return self.launcher is not None and self.launcher.name == OWN_LAUNCHER


class SupervisorStatus(Message):
    """A `gridagent exec` that stays under its launcher until the job ends, even after its rank has left."""

    job: str
    pid: int  #: 0: it runs in a pod, or in another pid namespace than the agent
    seat: Seat
    uid: int | None = None  #: as in RankExit


class Portions(Message):
    """job.portions: how many of a step's micro-batches each rank computes."""

    counts: list[Annotated[int, msgspec.Meta(ge=1, le=MICRO_BATCHES_MAX)]]

    @classmethod
    def even(cls, total: int, ranks: int) -> "Portions":
        return cls([total // ranks + (rank < total % ranks) for rank in range(ranks)])


class PowerCap(Message):
    """A GPU's power cap: the arguments of gpu.cap, and its entry in the status."""

    device: Annotated[str, msgspec.Meta(pattern=r"\Agpu:[0-9]{1,4}\Z")]
    uuid: str
    limit_w: Annotated[float, msgspec.Meta(ge=0, le=1e5)]  #: 0: restore the limit from before the first cap
    before_w: float = 0.0


class LoadReport(Message):
    """The result of node.load. Readings are by device and metric; `after` omits devices with no new ones."""

    status: int  #: of the command
    text: str
    before: dict[str, dict[str, float]]
    after: dict[str, dict[str, float]]
