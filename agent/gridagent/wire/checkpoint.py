"""Checkpoints: how they are ordered, what a manifest says, where copies lie, how keys are released."""

from typing import Annotated, Literal

import msgspec

from gridagent.wire.message import Count, Message, Series

#: Where a copy may lie, the nearest first.
CHECKPOINT_TIERS = ("disk", "memory", "erasure", "object")
#: No chunk has bytes of two.
PARTS = ("parameters", "optimizer", "transient")
#: Of each rank, in a buddy's memory: the newest may not have all others' beside it yet.
MEMORY_KEPT = 2
DEFAULT_TENANT = "default"
#: Of a job, a node or a tenant: safe as a part of a path.
Name = Annotated[str, msgspec.Meta(pattern=r"\A(?!\.)[A-Za-z0-9_.:-]{1,64}\Z")]
Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Positive = Annotated[int, msgspec.Meta(ge=1)]
#: Of 256 bits each.
Hash = Literal["sha256", "blake2b", "blake3"]


class Schedule(Message):
    """When checkpoints are taken, and where they go beside the node's disk: each so many of them; 0: none."""

    every_steps: Count = 0  #: 0: never. With `every_s`: so often the clock is looked at
    every_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    memory_each: Count = 1
    erasure_each: Count = 0
    object_each: Count = 0
    data: Positive = 2  #: k: so many fragments give a chunk back
    parity: Positive = 1  #: m: so many may be lost
    keep: Positive = 3  #: in each tier


class Holder(Message):
    """A node that keeps copies."""

    node: str
    url: str


class Checkpointing(Message):
    """One rank's order. A series goes on over hand-overs and restores."""

    series: Series
    tenant: Name
    escrow: Sha256  #: the tenant's public X25519 key, to which data keys are wrapped
    schedule: Schedule
    buddy: list[Holder] = []  #: one, or none
    stripe: list[Holder] = []  #: fragment i goes to the i-th
    #: First epoch, last epoch, step: later steps of those epochs are not this job's past.
    rewinds: list[tuple[int, int, int]] = []
    hash: Hash = "sha256"  #: of chunks; one for the whole series, so that its digests can be compared


class Saving(Message):
    """How a rank's checkpoints go. Times and bytes are those of the last one."""

    order: Checkpointing
    step: int = -1
    stall_s: float = 0.0  #: training stood still for it
    write_s: float = 0.0  #: from the boundary until it was on the node's disk
    waited_s: float = 0.0  #: back-pressure: in all, training has waited so long for earlier ones
    missed: int = 0  #: so many were due and not written
    trouble: str = ""


class Item(Message):
    """One tensor, or one packed value, of a rank."""

    name: str
    category: str
    dtype: str
    shape: list[int]
    bytes: Count
    at: int = -1  #: where it begins among the shard's bytes; -1: a replica's rank stores it
    digest: str = ""  #: SHA-256 over the hashes of its chunks
    whole: list[int] | None = None  #: shape of the tensor that ranks share; None: it is the rank's own
    offset: list[int] = []  #: within that
    checksum: str = ""  #: of one that has replicas: of this rank's


class Chunk(Message):
    """A stretch of a shard's bytes; it is stored under its content's name."""

    part: str
    at: Count
    bytes: Count
    digest: Sha256  #: by `Checkpointing.hash`
    born: Count = 0  #: `Shard.number` since which its writer has had it without a break

    @property
    def name(self) -> str:
        return f"{self.born}-{self.digest}"


class Shard(Message):
    """One rank's part of a checkpoint, which is the state before `step`: where it has come from."""

    job: Name
    order: Checkpointing
    epoch: Count
    step: Count
    rank: Count
    world_size: Positive
    t_unix_s: float
    parent: str = ""  #: the checkpoint that this process has taken, or was restored from, before
    facts: dict[str, str] = {}  #: code, and what decides numerics
    caveats: list[str] = []  #: what the rank had, and no checkpoint holds
    loss: str = ""  #: of the last step, as Python writes it: JSON has no NaN
    step_s: float = 0.0
    replicas: tuple[str, str] = ("", "")  #: digests of which tensors have replicas, and of their checksums
    # The node's vault adds:
    node: Name = "-"
    key_id: Series = "00000000"
    wrapped_key: str = ""
    number: Count = 0  #: among those under that key
    bytes: dict[str, int] = {}  #: by part
    written_bytes: dict[str, int] = {}  #: by part: of chunks that are new

    @property
    def checkpoint(self) -> str:
        """The name that all ranks' shards have in common."""
        return f"{self.job}@{self.step}.{self.epoch}.{self.order.series}"

    @property
    def folder(self) -> str:
        """Of its chunks and its manifest, in every tier."""
        return f"{self.job}/{self.order.series}/{self.node}/{self.key_id}"

    @property
    def path(self) -> str:
        return f"{self.folder}/{self.number}.manifest"


class Manifest(Message):
    """Written last, and signed by its node."""

    shard: Shard
    items: list[Item]
    chunks: list[Chunk]
    launch: str = ""  #: the rank's `LaunchSpec`, sealed


class Copy(Message):
    """A shard as one holder has it in one tier."""

    shard: Shard
    sha256: str  #: of the manifest
    tier: str
    holder: str
    flaw: str = ""  #: as far as names and sizes of its chunks tell
    revoked: bool = False  #: the certificate that has signed it


class Holdings(Message):
    """GET /v1/checkpoints"""

    copies: list[Copy] = []
    flaws: list[str] = []  #: what is no manifest of this fleet
    unread: list[str] = []  #: tiers that could not be listed, and why


class Sought(Message):
    """A shard that is to be read, and where it was seen."""

    path: str
    sha256: str
    places: dict[str, list[Holder]]  #: by tier


class Terms(Message):
    """What data keys are released for; they open under no other."""

    offer: str  #: the public X25519 key that the node has made for this one use
    node: str
    tenant: str
    checkpoint: str
    expires_unix_s: float
    attestation: str


class Release(Message):
    """All that a node needs to read one checkpoint once."""

    terms: Terms
    wrapped_keys: str  #: those of all shards, in their order
    shards: list[Sought]  #: by rank


class Vitals(Message):
    """What the tensors of a checkpoint, or of a rank's part, look like. A magnitude is a mean of |x|."""

    diverged: str = ""  #: one with NaN or infinity
    magnitude: float = 0.0  #: of all parameters
    count: int = 0  #: of their elements
    faintest: str = ""  #: the parameter of the least magnitude that is not all zeros
    faintest_magnitude: float = 0.0
    probe_loss: str = ""  #: of one step from there, as Python writes it; "": the script tells none
    notes: list[str] = []


class Resume(Message):
    """A rank that has loaded this checkpoint trains on from it."""

    checkpoint: str
    epoch: Count
    order: Checkpointing
