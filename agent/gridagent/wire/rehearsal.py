"""Messages of a rehearsal: what a node starts, how far its ranks may train, and what they computed."""

import re
from typing import Annotated

import msgspec

from gridagent.wire.message import Count, Message

#: Names the node's folder for the rehearsal, in each of its processes.
FOLDER_VARIABLE = "GRIDAGENT_REHEARSAL"
PACE_FILE = "pace.json"
#: In the report of a rank that has ended, or was ended, before its first step.
NO_STEP = "no step of a Session has ended"
#: Variables that affect reproducibility or choose the network. None names a file, so all nodes accept them.
SETTINGS = (
    *("NCCL_ALGO", "NCCL_PROTO", "NCCL_NVLS_ENABLE", "NCCL_MIN_NCHANNELS", "NCCL_MAX_NCHANNELS"),
    *("NCCL_SOCKET_IFNAME", "NCCL_IB_HCA", "NCCL_IB_DISABLE", "NCCL_P2P_DISABLE", "NCCL_DEBUG"),
    *("CUBLAS_WORKSPACE_CONFIG", "NVTE_ALLOW_NONDETERMINISTIC_ALGO", "OMP_NUM_THREADS", "PYTHONHASHSEED"),
)
_JOB = re.compile(r"\Arehearsal-[0-9a-f]{8}\.[a-z-]{1,20}\Z")
RehearsalId = Annotated[str, msgspec.Meta(pattern=r"\Arehearsal-[0-9a-f]{8}\Z")]
#: Of CUDA and NCCL: name -> what is assumed, and whether handovers need it. They are safe without the others.
ASSUMPTIONS = {
    "devices": ("each GPU has its generator, and each thread its device", True),
    "queued": ("waiting for a collective only orders streams", True),
    "aborts": ("aborts from one thread each end the kernels that wait for a dead peer", True),
    "watchdog": ("torch's watchdog records an error, and holds no collective back", True),
    "connecting": ("an empty all-reduce connects a group without a kernel", True),
    "memory": ("an emptied cache makes room for a communicator", True),
    "sums": ("a new communicator of the same GPUs rounds alike", True),
    "allocator": ("the allocator takes settings after its start", False),
    "algorithms": ("deterministic mode turns NVLS off through NCCL_ALGO", False),
    "crossing_sends": ("sends that cross block each other unless they are batched", False),
    "queries": ("an event's query returns while another thread waits for the device", False),
}


def is_rehearsal(job: object) -> bool:
    """Return whether a job belongs to a rehearsal. It goes by the name, so that every controller can tell."""
    return isinstance(job, str) and bool(_JOB.match(job))


class SlotCost(Message):
    """What a slot has cost a small model on one device."""

    state: str  #: exact, differs or unmeasured
    device: str = ""
    text: str = ""  #: the first entry that differs, or why nothing was measured
    state_bytes: int = 0
    cost_s: float = 0.0  #: on a GPU, for which training's stream stalls; else, of the training thread
    step_s: float = 0.0
    step_with_slot_s: float = 0.0
    is_pinned: bool | None = None  #: None on the CPU
    host_waits: bool = False  #: for the GPU, since the memory is not pinned or the driver is too old


class Program(Message):
    """What the ranks run."""

    argv: list[str] = []  #: `python SCRIPT ...` or `python -m MODULE ...`; []: the built-in job
    cwd: str = "/"
    env: dict[str, str] = {}
    auto: bool = False  #: as `gridagent exec --framework`


class Order(Message):
    """rehearsal.clear -> (host, free port), rehearsal.read -> [Trace], rehearsal.end"""

    id: RehearsalId


class Begin(Order):
    """rehearsal.check, rehearsal.begin. The node ends the rehearsal by itself after `ttl_s`."""

    launch: Program
    ttl_s: Annotated[float, msgspec.Meta(gt=0, le=2 * 86_400)]


class Pace(Order):
    """rehearsal.pace: ranks stop for good after `steps` steps, and in generation 0 wait after `wait_at`."""

    steps: Count
    wait_at: Count
    cordon_reason: str = ""  #: a cordon with this reason is the rehearsal's, and ends with its processes


class Start(Order):
    """rehearsal.start: `count` ranks or spares, each with a GPU if the node has any."""

    job: Annotated[str, msgspec.Meta(pattern=_JOB.pattern)]
    count: Annotated[int, msgspec.Meta(ge=1, le=64)]
    node_rank: int = -1  #: -1: spares
    world_size: Count = 0
    master: tuple[str, int] = ("", 0)
    resume: bool = False


class RehearsalStatus(Message):
    """The rehearsal on a node."""

    id: str
    finished: int = 0  #: ranks that have done the last step
    exits: dict[int, str] = {}  #: pid -> which process ended how, with its last output


class TracedStep(msgspec.Struct, frozen=True, array_like=True):
    """One step of a rank."""

    step: int
    epoch: int
    loss_hex: str  #: "": the script reported none
    step_s: float  #: without the time for which the rehearsal kept this rank waiting


class FinalState(Message):
    """A rank after its last step."""

    digests: dict[str, str]  #: parameters, optimizer, buffers, each random state and each other object
    facts: dict[str, str]  #: the session's, "device", "backend", and the `SETTINGS` that are set


class Trace(Message):
    """What one process computed."""

    rank: int
    steps: list[TracedStep]
    final: FinalState | None = None
