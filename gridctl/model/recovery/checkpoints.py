"""Checkpoints as an operator sees them, and the requests that act on them."""

from collections.abc import Mapping

import msgspec

from gridagent.wire import Copy, Holder, Release, Shard, Sought
from gridctl.model.plans import Gate

#: States of a checkpoint with no known defect.
GOOD = ("written", "verified")
#: The state of a checkpoint that `is_final`, and has no known defect.
FINAL = "final"
#: Stands for the node in the terms of keys that are released for an export.
EXPORTER = "the exporting machine"


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """All ranks' state before one step."""

    id: str  #: JOB@STEP.EPOCH.SERIES; a final one has -final after its epoch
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
    #: written, verified, failed (its last trial), damaged (per a listing), rejected (bad content), untrusted
    #: (signer), retired (key), incomplete, final
    state: str
    why: str = ""
    tiers: list[str] = []  #: tiers that hold a complete copy
    needs: list[str] = []  #: nodes that hold the only copy of some part
    pinned: bool = False
    is_final: bool = False  #: it holds what training has ended with, for an export; no job continues from it
    abandoned: bool = False  #: the job was rolled back to an earlier step
    kept: str = ""  #: why retention keeps it regardless of age
    copies: list[Copy] = []

    @property
    def shards(self) -> list[Shard]:
        """Return the shards, ordered by rank."""
        return [shard for _, shard in sorted({copy.shard.rank: copy.shard for copy in self.copies}.items())]

    def matches_name(self, name: str) -> bool:
        """Return whether `name` is the checkpoint's job, its id, or a prefix of its id up to a dot."""
        return f"{self.id}.".startswith(f"{name}.") if "@" in name else name == self.job

    def shard_locations(self, urls: Mapping[str, str]) -> list[Sought]:
        """Return the locations from which a node can fetch each rank's shard."""
        found: dict[int, Sought] = {}
        for copy in self.copies:
            places = found.setdefault(copy.shard.rank, Sought(copy.shard.path, copy.sha256, {})).places
            places.setdefault(copy.tier, []).append(Holder(copy.holder, urls[copy.holder]))
        return list(found.values())


class Catalog(msgspec.Struct, frozen=True):
    """The checkpoints currently on the nodes, in their shared folders and in their object stores."""

    checkpoints: list[Checkpoint]  #: oldest first
    flaws: list[str] = []  #: files that are not manifests of this fleet
    blind: list[str] = []  #: sources that did not answer, and why; the list may be incomplete


class CheckpointRequest(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True
):
    """POST /v1/checkpoint/VERB. Without a confirmation (`gate`) nothing is changed."""

    name: str = ""  #: JOB, JOB@STEP or an id; file: its path
    #: diff: second checkpoint; verify, file: node; restore: job, if its name differs; export: destination
    other: str = ""
    keep: int = 0  #: gc; 0: use the job's schedule
    #: restore: even if its statistics or its signer are rejected; gc: spare only the pinned and the newest
    force: bool = False
    offer: str = ""  #: export: the single-use public key to wrap the data keys for
    tier: str = ""  #: file
    gate: Gate | None = None


class ExportGrant(msgspec.Struct, frozen=True):
    """All that an operator's machine needs to decrypt and check one checkpoint."""

    release: Release
    ca: str  #: PEM; manifests are signed under it
    who: str


class Exported(msgspec.Struct, frozen=True, kw_only=True):
    """An export, as its `export.json` describes it."""

    checkpoint: str
    sha256: str  #: over the checkpoint's manifests
    format: str  #: dcp or safetensors
    folder: str
    reason: str
    t_unix_s: float
    backup: str = ""  #: where the keys came from, if not from the controller
    who: str = ""
    bytes: int = 0
    notes: list[str] = []
    hints: list[str] = []  #: how to load it


class Trial(msgspec.Struct, frozen=True):
    """The result of trying to verify or restore a checkpoint."""

    checkpoint: str
    outcome: str  #: verified, restored, rejected, failed, passed over; of a dry run: first, fallback
    why: str = ""
    probe_loss: str = ""
    notes: list[str] = []


class Removal(msgspec.Struct, frozen=True):
    """The removal of a checkpoint from a tier."""

    checkpoint: str
    tier: str
    holders: list[str]


class Difference(msgspec.Struct, frozen=True):
    """How one tensor, value or fact differs between two checkpoints."""

    name: str
    category: str
    change: str  #: same, changed, added, removed, resharded (so not compared), or "OLD -> NEW"
    bytes: int = 0
