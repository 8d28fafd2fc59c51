"""Checkpoints as an operator sees them, and what is asked about them."""

from collections.abc import Mapping

import msgspec

from gridagent.wire import Copy, Holder, Shard, Sought
from gridctl.model.plans import Gate

#: Nothing is known against a checkpoint in such a state.
GOOD = ("written", "verified")


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """All ranks' state before one step."""

    id: str  #: JOB@STEP.EPOCH.SERIES
    job: str
    series: str
    tenant: str
    epoch: int
    step: int
    world_size: int
    t_unix_s: float
    parent: str
    sha256: str  #: over its manifests
    bytes: dict[str, int]  #: by part
    written_bytes: dict[str, int]
    #: written, verified, failed (when it was tried last), damaged (by a listing), rejected (its content),
    #: untrusted (its signer), retired (its key), incomplete
    state: str
    why: str = ""
    tiers: list[str] = []  #: that have all of it
    needs: list[str] = []  #: nodes that have a part which is nowhere else
    pinned: bool = False
    abandoned: bool = False  #: the job has gone back to before it
    kept: str = ""  #: why retention spares it, however old it is
    copies: list[Copy] = []

    @property
    def shards(self) -> list[Shard]:
        """By rank."""
        return [shard for _, shard in sorted({copy.shard.rank: copy.shard for copy in self.copies}.items())]

    def is_called(self, name: str) -> bool:
        """By its job, or by its id as far as a dot."""
        return f"{self.id}.".startswith(f"{name}.") if "@" in name else name == self.job

    def sought(self, urls: Mapping[str, str]) -> list[Sought]:
        """Where a node is to look for each rank's shard."""
        found: dict[int, Sought] = {}
        for copy in self.copies:
            places = found.setdefault(copy.shard.rank, Sought(copy.shard.path, copy.sha256, {})).places
            places.setdefault(copy.tier, []).append(Holder(copy.holder, urls[copy.holder]))
        return list(found.values())


class Catalog(msgspec.Struct, frozen=True):
    """What the nodes and their object stores have just now."""

    checkpoints: list[Checkpoint]  #: the oldest first
    flaws: list[str] = []  #: files that are no manifests of this fleet
    blind: list[str] = []  #: who has not told, and why: there may be more


class Wish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/checkpoint/VERB. Without a gate nothing is changed."""

    name: str = ""  #: JOB, JOB@STEP or an id
    other: str = ""  #: diff: a second one; verify: the node; restore: the job, where it has another name
    keep: int = 0  #: gc; 0: as its schedule says
    force: bool = False  #: restore: in spite of its statistics, or its signer
    gate: Gate | None = None


class Trial(msgspec.Struct, frozen=True):
    """What has come of trying one."""

    checkpoint: str
    outcome: str  #: verified, restored, rejected, failed, passed over; of a dry run: first, fallback
    why: str = ""
    probe_loss: str = ""
    notes: list[str] = []


class Removal(msgspec.Struct, frozen=True):
    """A checkpoint leaves a tier."""

    checkpoint: str
    tier: str
    holders: list[str]


class Difference(msgspec.Struct, frozen=True):
    """Of one tensor, value or fact between two checkpoints."""

    name: str
    category: str
    change: str  #: same, changed, added, removed, resharded (and so not compared), or what has become of what
    bytes: int = 0
