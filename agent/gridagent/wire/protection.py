"""Messages about what preserves a rank's state if its process dies: hot standbys and snapshots."""

import enum
from typing import Annotated

import msgspec

from gridagent.wire.checkpoint import DEFAULT_TENANT, Saving
from gridagent.wire.levels import LIVE
from gridagent.wire.message import Count, Message, Series
from gridagent.wire.preemption import Preemption
from gridagent.wire.quorum import QuorumStatus
from gridagent.wire.sizes import Sizes

#: Where a snapshot can be stored, nearest first.
TIERS = ("memory", "disk", "remote")
#: The tier of a `Snapshot` that is a slot: a rank's recent state, in the memory of its node or its buddy.
SLOT = "slot"
#: A rank knows its usual loss after the first of these, and a spike has lasted after the second.
BASELINE_STEPS, SPIKE_STEPS = 20, 20


class RecoveryMode(enum.Enum):
    """How a job goes on after the death of a rank. `gridagent.train.step.mode` chooses it."""

    RESTART = "restart"  #: the ranks cannot wait for a replacement
    SNAPSHOT = "snapshot"  #: they wait, and all go back to a slot or a snapshot
    QUORUM = "quorum"  #: the other replicas do not wait


_MODE_NAMES = frozenset(mode.value for mode in RecoveryMode)
_MODE_PHRASES = {
    RecoveryMode.RESTART: "all ranks must restart",
    RecoveryMode.SNAPSHOT: "all ranks go back to a slot or a snapshot",
    RecoveryMode.QUORUM: "the other replicas train on",
}


def mode_phrase(mode: RecoveryMode, reason: str) -> str:
    """Return the words that complete "If a rank dies, ..."."""
    return f"{_MODE_PHRASES[mode]} ({reason})" if reason else _MODE_PHRASES[mode]


class Cadence(Message):
    """Steps between snapshots, for each tier; 0: never. The others are multiples of `memory_steps`."""

    memory_steps: Count = 0  #: into the memory of the rank's node and of its buddy
    disk_steps: Count = 0
    remote_steps: Count = 0
    keep: Annotated[int, msgspec.Meta(ge=2)] = 4  #: snapshots kept per rank on disk and in the remote store
    #: A snapshot may be copied until the next is due. Otherwise the next step's update waits for the copy.
    overlaps: bool = False
    goes_back: bool = False  #: only in stored plans and guests' orders, whose digests cover it
    #: The share of the training time for slots and the work in each step. Slots get at least half of it.
    #: 0: the job has no budget.
    slot_share: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0

    @property
    def is_budgeted(self) -> bool:
        """Whether the ranks agree on each snapshot, and store what they have in common only once."""
        return bool(self.memory_steps and (self.overlaps or self.slot_share))


class Replication(Message):
    """How one rank's slots and snapshots are kept."""

    series: Series
    cadence: Cadence
    buddy: str = ""  #: the node whose agent gets a copy of each; "": there is no other node
    buddy_url: str = ""
    #: Generation and step of each rollback: later steps, up to that generation, were discarded.
    rewinds: list[list[int]] = []
    tenant: str = DEFAULT_TENANT
    escrow: str = ""  #: the tenant's public X25519 key, to which keys are wrapped; "": not encrypted
    former_escrows: list[str] = []  #: those of the series' earlier snapshots
    is_signed: bool = False  #: its agents sign all of the series' snapshots, so no other may be loaded


class Snapshot(Message):
    """All of one rank's state before `step`. Those of one series, generation and step belong together."""

    series: Series
    rank: Count
    epoch: Count
    step: Count
    tier: str = "memory"
    bytes: int = 0
    sender: str = ""  #: of a buddy's copy of a slot: the node from which it came

    @property
    def name(self) -> str:
        """The name that all its copies have in common."""
        return f"snapshot of series {self.series} rank {self.rank} epoch {self.epoch} step {self.step}"


class SlotPart(Message):
    """What a node sends to its buddy: one of a rank's slots, or the part that they have in common.

    A common part replaces all of the rank's copies. An empty one only drops them.
    """

    series: Series
    rank: Count
    lineage: Annotated[str, msgspec.Meta(max_length=100)] = ""  #: equal for a common part and its slots
    epoch: Count = 0
    step: Count = 0  #: 0: the common part
    bytes: Count = 0
    omitted_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 62)] = 0  #: at its start


class EscrowKey(Message):
    """A tenant's public X25519 key."""

    tenant: str
    escrow: str


class SnapshotKey(Message):
    """A snapshot's data key, wrapped for an escrow. It is released like that of a `Shard`."""

    order: EscrowKey
    checkpoint: str  #: `Snapshot.name`
    rank: Count
    wrapped_key: str = ""


class SnapshotOffer(Message):
    """A node's request for the key of a snapshot that it has fetched."""

    offer: str  #: see `Terms`
    key: SnapshotKey


class Restarts(Message):
    """What a rank's runner knows of `--max-restarts`."""

    used: int
    most: int
    attempt: int  #: counts planned restarts too
    sizes: Sizes | None = None  #: None: the job's size never changes


class BadLoss(Message):
    """A rank's loss is not finite, or far above its usual level."""

    step: int  #: the first with such a loss
    good_step: int  #: the last before it that was certainly good: losses may be missing, or rise slowly
    since_unix_s: float
    limit: float | None = None  #: the most that counted as usual; None: too few losses were known
    position: str = ""  #: of the rank's loader after `step`
    is_slow: bool = False  #: it has risen over many steps, so `step` is only where it passed `limit`
    is_nan: bool = False  #: or infinite, at any step since
    has_bad_weights: bool = False  #: they are not finite either, so the job cannot get over it
    is_lasting: bool = False  #: by `has_bad_weights`, or for `SPIKE_STEPS`


class Costs(Message):
    """What protection takes from a rank's training, as measured in its process. 0: not measured yet."""

    step_s: float = 0.0  #: of a step
    snapshot_s: float = 0.0  #: of a snapshot
    copy_s: float = 0.0  #: from a snapshot's boundary until the buddy has it
    guards_s: float = 0.0  #: of a step, besides `step_s`
    slot_s: float = 0.0  #: of a slot


#: Marks each of a restore's notes that names a known difference.
NOT_IDENTICAL = "NOT bit-identical: "
#: The doubt about a job that has not resumed from what it had saved.
BEGAN_AGAIN = "its script has begun again from nothing, without the checkpoint that it had saved"


class Protection(Message):
    """What can be done for a job when this rank, or another one, dies."""

    attempts: bool = False  #: the rank blocks when a peer dies, and keeps its process
    buddy: int = -1  #: the rank that keeps its start-up recording, and acts for it if it dies
    sharded: bool = False  #: its parameters and optimizer state are no other rank's
    shrinks: bool = False  #: its script can adopt a dead rank's batches
    absent: list[int] = []  #: ranks without which the job continues
    replication: Replication | None = None
    trouble: str = ""  #: why its last snapshot was not stored as configured
    given_up: list[str] = []  #: sessions of hot standbys that it has dropped
    lost_paths: list[str] = []  #: to its hot standby, as in `Transferred`
    saving: Saving | None = None  #: its checkpoints
    resuming: bool = False  #: it waits for a checkpoint before it trains
    tenant: str = DEFAULT_TENANT
    portion: int = 0  #: its micro-batches per step, while they are split unevenly
    guest: bool = False  #: set by its agent: it runs neither as root nor as the agent's user
    #: A session always sets these four, or a controller of 0.4.0 would store snapshots in the clear.
    encrypts: bool = False
    short_join: bool = False
    moves_shares: bool = False
    converts: bool = False
    tenant_by: str = ""  #: what the controller has told `tenant` from; "": it is the process's own word
    quorum: QuorumStatus | None = None  #: None: its steps are synchronous
    adopted: list[int] = []  #: the absent ranks whose batches it computes
    adopted_epoch: int = 0  #: the generation in which it got the last of them; earlier snapshots lack that
    sessionless: bool = False  #: its runner reports it, since it has no `Session`, or none yet
    restarts: Restarts | None = None  #: set by its agent; None: it has no runner
    #: Digest of its script, arguments, groups and trained parameters. "": it has no shadow steps.
    structure: str = ""
    late_groups: list[str] = []  #: made after its first step; its donor may be in none of them
    proving: bool | None = None  #: a proof needs more of its steps, as of its last hello; None: unknown
    stops: bool = False  #: it follows `Preempt` and `Seal`, unlike a rank without a session or with a quorum
    preemption: Preemption | None = None
    auto_resume: bool = False  #: the job's next start restores its newest checkpoint by itself
    waits_until_unix_s: float = 0.0  #: while it is blocked in an aborted step: when it gives up and exits
    bad_loss: BadLoss | None = None
    skips: list[int] | None = None  #: steps whose update it drops; None: it cannot drop any
    #: It is blocked in the script's own code between two steps. So the job can go back only to its `step`.
    is_held: bool = False
    costs: Costs | None = None  #: None: it follows no budget
    level: str = ""  #: one of `levels.LEVELS`; "": it has no session
    level_why: str = ""  #: set by its agent: why that is not "live", if its runner knows
    doubts: list[str] = []  #: how the state that it has loaded may differ from the one that was saved
    diverged: str = ""  #: which of its weights is NaN, and since when
    mode: str = ""  #: a `RecoveryMode`; "": no step has ended yet. See `mode_of`.
    mode_reason: str = ""
    slot_steps: int | None = None  #: between two of its slots; 0: it takes none now; None: it cannot
    why_no_slots: str = ""  #: although they are wanted
    #: Set by its agent: between two slots that reach its buddy, or 0; and the steps that one takes for that.
    sent_slot_steps: int = 0
    sent_slot_lag_steps: int = 0

    @property
    def is_live(self) -> bool:
        """Whether the rank has a session at the level `live`, which spares, snapshots and proofs need."""
        return not self.sessionless and self.level in ("", LIVE)


def mode_of(protection: Protection) -> RecoveryMode:
    """Return the mode that a rank reports. If it names none that we know, its other fields tell it."""
    if protection.mode in _MODE_NAMES:
        return RecoveryMode(protection.mode)
    if protection.quorum:
        return RecoveryMode.QUORUM
    return RecoveryMode.SNAPSHOT if protection.attempts else RecoveryMode.RESTART


class Following(Message):
    """How a spare follows a rank. Only a standby that stays reports each step."""

    handover: str  #: the handover that it was specialised for
    job: str
    rank: int
    leader: str  #: session of the rank's process
    standby: bool  #: it stays to take over if the leader dies; otherwise it serves one planned swap
    state: str = "copying"  #: hot: equal at every boundary; orphaned: it receives nothing any more
    step: int = -1  #: the last boundary at which its state was complete; -1: none yet
    slots: list[tuple[int, int]] = []  #: generation and step of the rank's slots of which it has a copy
    why: str = ""  #: why it is orphaned
