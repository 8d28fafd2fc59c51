"""What Slurm has, whichever release tells it and however; and what is asked of it."""

from typing import Annotated

import msgspec

from gridctl.model.plans import Gate
from gridctl.model.slurm_states import State

_OVER = (
    "BOOT_FAIL CANCELLED COMPLETED COMPLETING DEADLINE FAILED NODE_FAIL OUT_OF_MEMORY PREEMPTED TIMEOUT"
).split()


class SlurmAccess(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`[slurm]` of fleet.toml. Nodes have the same names there as here."""

    conf: str = ""  #: SLURM_CONF for the commands; "": theirs
    rest: str = ""  #: URL of slurmrestd; "": commands alone
    token_file: str = ""  #: has the JWT, and is read for each call; "": `scontrol token` makes one
    spare_job: str = ""  #: the file for sbatch that parks spares on one node
    timeout_s: Annotated[float, msgspec.Meta(gt=0, le=30)] = 10.0


class SlurmNode(msgspec.Struct, frozen=True, kw_only=True):
    """A node as the scheduler has it."""

    name: str
    state: State
    reason: str = ""
    reason_by: str = ""  #: the account that has set it
    comment: str = ""
    features: list[str] = []
    gres: str = ""
    partitions: list[str] = []
    switches: list[str] = []  #: from its own upwards


class SlurmJob(msgspec.Struct, frozen=True, kw_only=True):
    """An allocation, or the wish for one."""

    id: int
    name: str
    user: str
    state: str
    nodes: list[str]
    priority: int | None
    end_unix_s: int | None
    steps: dict[str, list[str]] = {}  #: "0", "batch" -> its nodes
    user_id: int | None = None
    batch_host: str = ""  #: where its script runs

    @property
    def live(self) -> bool:
        """It has its nodes, or waits for them. So has one whose state is not understood."""
        return self.state.partition("+")[0] not in _OVER


class Reservation(msgspec.Struct, frozen=True, kw_only=True):
    """Nodes that are set aside for a time."""

    name: str
    nodes: list[str]
    start_unix_s: int
    end_unix_s: int
    flags: list[str] = []


class SlurmWish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/slurm/VERB. Without a gate it is only checked."""

    target: str = ""  #: a list of nodes, a job's id or a reservation's name
    incident: str = ""
    signal: str = ""
    start_unix_s: int = 0
    minutes: int = 0
    count: int = 0  #: of nodes that hold spares
    per_rack: bool = False
    ends: list[int] = []  #: jobs that may be ended
    gate: Gate | None = None

    @property
    def name(self) -> str:
        """What a person types to confirm it."""
        return self.target or "spares"
