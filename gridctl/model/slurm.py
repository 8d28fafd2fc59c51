"""What Slurm has, whichever release tells it and however; and what is asked of it."""

from typing import Annotated

import msgspec

from gridctl.model.plans import Gate
from gridctl.model.slurm_states import State


class SlurmAccess(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`[slurm]` of fleet.toml. Nodes have the same names there as here."""

    conf: str = ""  #: SLURM_CONF for the commands; "": theirs
    rest: str = ""  #: URL of slurmrestd; "": commands alone
    token_file: str = ""  #: has the JWT, and is read for each call; "": `scontrol token` makes one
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
    gate: Gate | None = None
