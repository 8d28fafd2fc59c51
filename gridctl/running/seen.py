"""What one look at a machine has shown. It has no arguments, variables or values of any process."""

import msgspec

from gridagent.wire.runner import Stack
from gridctl.model.health.diagnosis import Diagnosis


class SeenRank(msgspec.Struct, frozen=True, kw_only=True):
    """A training process."""

    job: str  #: equal for the ranks of one job, on all its nodes
    rank: int  #: -1: unknown
    world_size: int  #: 0: unknown
    stacks: list[Stack]  #: where it was most often, and then its loader's workers
    is_working: bool  #: it, or a process below it, has got on
    waiting_share: float  #: of the samples, for other ranks or its device
    still_s: float  #: for how long it has not got on, at least
    uses_gpu: bool


class SeenGpu(msgspec.Struct, frozen=True):
    """One reading of a GPU. None: unknown."""

    index: int
    util_pct: float | None
    mem_used_mib: float | None
    temp_c: float | None
    power_w: float | None


class Look(msgspec.Struct, frozen=True, kw_only=True):
    """One look at one machine."""

    host: str
    ranks: list[SeenRank]
    gpus: list[SeenGpu]
    findings: list[Diagnosis]  #: in the GPUs' values and the kernel log
    unread: list[str]  #: what could not be read, and what would allow it
