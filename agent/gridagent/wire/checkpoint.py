"""Checkpoint messages: schedules, manifests, copies, and the release of data keys."""

from typing import Annotated, Literal

import msgspec

from gridagent.wire.message import Count, Message, Series
from gridagent.wire.owner import Owner

#: Where a copy can be stored, nearest first.
CHECKPOINT_TIERS = ("disk", "shared", "memory", "erasure", "object")
#: A node writes each checkpoint to one of these.
FIRST_TIERS = ("disk", "shared")
#: It is copied from there to these, as the `Schedule` says.
FURTHER_TIERS = ("memory", "erasure", "object")
#: These belong to no node. The holder of a copy there is the node through which it was listed.
COMMON_TIERS = ("shared", "object")
#: A chunk holds bytes of only one part.
PARTS = ("parameters", "optimizer", "transient")
#: Checkpoints kept per rank in a buddy's memory: other ranks may not have written the newest yet.
MEMORY_KEPT = 2
DEFAULT_TENANT = "default"
#: The version of the format that has frozen chunks, final checkpoints and `Manifest.models`.
CHECKPOINT_FORMAT = 3
#: In the path of frozen chunks: in place of a key, and of a node if no other node's agent gets a copy.
FROZEN_KEY, ANY_NODE = "ffffffff", "-"
#: In the error of a rank that cannot load from a release of some shards. It is then given all.
#: It is a code of the wire: controllers of all releases look for these words, so never reword it.
NEEDS_ALL_SHARDS = "it needs the shards of all ranks"
#: In the error of a rank that has other data than its checkpoint. Another start can tell whether the data has
#: changed, or is drawn anew in each process. It is a code too.
NEEDS_SECOND_START = "one more start shows whether the script draws it at random"
#: The name of a job, node or tenant; safe as a path component.
Name = Annotated[str, msgspec.Meta(pattern=r"\A(?!\.)[A-Za-z0-9_.:-]{1,64}\Z")]
Sha256 = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Positive = Annotated[int, msgspec.Meta(ge=1)]
#: All have 256-bit digests.
Hash = Literal["sha256", "blake2b", "blake3"]


class Schedule(Message):
    """When checkpoints are taken. A further tier gets every `*_each`-th one; 0: none."""

    every_steps: Count = 0  #: 0: never. With `every_s`: steps between two checks of the clock
    every_s: Annotated[float, msgspec.Meta(ge=0)] = 0.0
    memory_each: Count = 1
    erasure_each: Count = 0
    object_each: Count = 0
    data: Positive = 2  #: k: fragments needed to rebuild a chunk
    parity: Positive = 1  #: m: fragments that may be lost
    keep: Positive = 3  #: in each tier
    #: Below the level `live`: as in `Cadence`.
    slot_share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0


class Holder(Message):
    """A node that keeps copies."""

    node: str
    url: str


class Checkpointing(Message):
    """One rank's checkpoint settings. A series continues across handovers and restores."""

    series: Series
    tenant: Name
    escrow: Sha256  #: the tenant's public X25519 key, to which data keys are wrapped
    schedule: Schedule
    buddy: list[Holder] = []  #: one, or none
    stripe: list[Holder] = []  #: fragment i goes to the i-th holder
    #: (first generation, last generation, step): later steps of those generations were rolled back.
    rewinds: list[tuple[int, int, int]] = []
    hash: Hash = "sha256"  #: of chunks; one for the whole series, so that its digests can be compared
    format: int = 1  #: the newest version that the controller reads, and so that a rank may write


class Saving(Message):
    """The status of a rank's checkpointing. Times and bytes are those of the last checkpoint."""

    order: Checkpointing
    step: int = -1
    stall_s: float = 0.0  #: how long training paused for it
    write_s: float = 0.0  #: from the boundary until it was in the node's first tier
    waited_s: float = 0.0  #: back-pressure: total time that training has waited for earlier checkpoints
    missed: int = 0  #: checkpoints that were due and not written
    trouble: str = ""
    size_bytes: int = 0  #: of this rank's part, without `frozen_bytes`; 0: unknown
    frozen_bytes: int = 0  #: of its frozen weights, which are written once and not staged
    diverged: str = ""  #: the tensor whose NaN or infinity has kept the last state from being stored


class Item(Message):
    """One tensor, or one packed value, of a rank."""

    name: str
    category: str
    dtype: str
    shape: list[int]
    bytes: Count
    at: int = -1  #: byte offset in the shard; -1: a replica's rank stores it
    digest: str = ""  #: SHA-256 over the hashes of its chunks
    whole: list[int] | None = None  #: global shape of a tensor that ranks share; None: it is the rank's own
    offset: list[int] = []  #: within `whole`
    checksum: str = ""  #: of this rank's copy, if the tensor has replicas
    #: Its names in the module's `state_dict`: several if tied, none if not persistent. None: not recorded.
    keys: list[str] | None = None
    groups: list[list[str]] = []  #: of an optimizer's scalars: the names of each group's parameters
    sharers: list[int] = []  #: other ranks that have the same, and whose manifests leave it out
    is_unchecked: bool = False  #: a frozen weight that its slot took to be unchanged


class Chunk(Message):
    """A range of a shard's bytes, stored under a name derived from its content."""

    part: str
    at: Count
    bytes: Count
    digest: Sha256  #: by `Checkpointing.hash`
    born: Count = 0  #: the `Shard.number` since which each of its writer's shards has contained it
    key: str = ""  #: only of a frozen chunk: its own key, encrypted with the shard's

    @property
    def name(self) -> str:
        return f"{self.born}-{self.digest}"


class Shard(Message):
    """Metadata of one rank's part of a checkpoint, which holds the state before `step`."""

    job: Name
    order: Checkpointing
    epoch: Count
    step: Count
    rank: Count
    world_size: Positive
    t_unix_s: float
    parent: str = ""  #: the previous checkpoint that this process took or was restored from
    facts: dict[str, str] = {}  #: the code, and whatever affects numerics
    caveats: list[str] = []  #: state of the rank that no checkpoint holds
    loss: str = ""  #: of the last step, as a Python literal: JSON has no NaN
    step_s: float = 0.0
    replicas: tuple[str, str] = ("", "")  #: digests of which tensors have replicas, and of their checksums
    needs: list[int] | None = None  #: the other ranks that store some of its items; None: not recorded
    #: It holds what training has ended with. That is no step's boundary, so no job can continue from it.
    is_final: bool = False
    is_screened: bool = False  #: it has no NaN or infinity, except in tensors that began with them
    is_from_slot: bool = False  #: so a restore must look for changes that slots miss
    # Added by the node's checkpoint server:
    node: Name = "-"
    key_id: Series = "00000000"
    wrapped_key: str = ""
    number: Count = 0  #: sequence number among the shards with this key
    bytes: dict[str, int] = {}  #: by part
    written_bytes: dict[str, int] = {}  #: by part, counting new chunks only
    frozen_bytes: int = 0  #: of `bytes`, those in frozen chunks
    owner: Owner | None = None  #: of the rank; None: root or the agent's user

    @property
    def checkpoint(self) -> str:
        """The name that all ranks' shards have in common."""
        return f"{self.job}@{self.step}.{self.epoch}{'-final' if self.is_final else ''}.{self.order.series}"

    @property
    def folder(self) -> str:
        """The folder of its chunks and its manifest, in every tier."""
        return f"{self.job}/{self.order.series}/{self.node}/{self.key_id}"

    @property
    def frozen_folder(self) -> str:
        """The folder of its frozen chunks, shared with later processes. A peer takes only a node's own."""
        schedule = self.order.schedule
        node = self.node if schedule.memory_each or schedule.erasure_each else ANY_NODE
        return f"{self.job}/{self.order.series}/{node}/{FROZEN_KEY}"

    @property
    def path(self) -> str:
        return f"{self.folder}/{self.number}.manifest"


class Manifest(Message):
    """A shard's table of contents. Written last, and signed by its node."""

    shard: Shard
    items: list[Item]
    chunks: list[Chunk]
    launch: str = ""  #: the rank's `LaunchSpec`, encrypted
    models: str = ""  #: of rank 0: what an export must know of Hugging Face's models, encrypted


class Copy(Message):
    """One holder's copy of a shard in one tier."""

    shard: Shard
    sha256: str  #: of the manifest
    tier: str
    holder: str
    flaw: str = ""  #: damage that the names and sizes of its chunks show
    revoked: bool = False  #: the certificate that signed it is revoked


class Holdings(Message):
    """GET /v1/checkpoints"""

    copies: list[Copy] = []
    flaws: list[str] = []  #: files that are not manifests of this fleet
    unread: list[str] = []  #: tiers that could not be listed, and why


class Sought(Message):
    """A shard to read, and the holders that have it."""

    path: str
    sha256: str
    places: dict[str, list[Holder]]  #: by tier


class Terms(Message):
    """The terms on which data keys are released; the keys cannot be unwrapped under any others."""

    offer: str  #: the node's single-use public X25519 key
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
    ranks: list[int] = []  #: of `shards`, if they are not all; see `NodeStatus.reads_some_shards`


class Vitals(Message):
    """Statistics of the tensors of a checkpoint, or of a rank's part. A magnitude is a mean of |x|."""

    diverged: str = ""  #: a tensor with NaN or infinity
    magnitude: float = 0.0  #: of all parameters
    count: int = 0  #: of their elements
    faintest: str = ""  #: the parameter of the least magnitude that is not all zeros
    faintest_magnitude: float = 0.0
    probe_loss: str = ""  #: of one step from this state, as a Python literal; "": the script reports none
    notes: list[str] = []


class Resume(Message):
    """Lets a rank that has loaded this checkpoint, or the slots of that name, resume training from it."""

    checkpoint: str
    epoch: Count
    order: Checkpointing
    skips: list[int] = []  #: as in `Protection`, unless the rank was started with others
