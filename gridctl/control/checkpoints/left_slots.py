"""Decide from the journal whether the slots that a job's last processes have left continue its history."""

from collections.abc import Collection

from gridagent.wire.levels import LIVE
from gridctl.assess.checkpoints import Rewinds
from gridctl.detect.job import numerics
from gridctl.detect.job.findings import STEPS_DIFFER
from gridctl.journal.folded import FoldedState
from gridctl.model.recovery.checkpoints import Checkpoint
from gridctl.model.recovery.proofs import SILENT_CORRUPTION

#: Incidents after which a job, or whatever has run on a node, may have computed wrongly.
_CORRUPTING = (
    *(SILENT_CORRUPTION, STEPS_DIFFER, numerics.KIND, "loss_spike"),
    *("diagnostic_failed", "ecc_dbe", "ecc_uncontained", "ecc_uncorrectable_dram"),
)
#: A checkpoint has its node's time, and the journal the controller's.
_SKEW_S = 60.0


def series_after(state: FoldedState, checkpoint: Checkpoint, level: str) -> list[tuple[str, Rewinds]]:
    """Return each series of slots that may follow a checkpoint, with what only it has rolled back.

    `level` is that of the waiting ranks. Ranks with attempts keep their slots in the series of their
    snapshots, and all others in that of their checkpoints.
    """
    lineage = state.lineages.by_job.get(checkpoint.job) if level == LIVE else None
    if lineage is None or lineage.checkpoints != checkpoint.series:
        return [(checkpoint.series, [])]
    return [(lineage.snapshots, lineage.rewinds), (checkpoint.series, lineage.rewinds)]


def doubt_since(state: FoldedState, checkpoint: Checkpoint, homes: Collection[str]) -> str:
    """Return why the steps after a checkpoint may be wrong or unwanted, or "". `homes` have the slots."""
    job = checkpoint.job
    since_unix_s = checkpoint.t_unix_s - _SKEW_S
    lineage = state.lineages.by_job.get(job)
    if lineage and lineage.is_given_up:
        return "its restart was to leave those steps behind"
    if job in state.divergences.open or state.remarks.diverged_unix_s(job):
        return "it has diverged"
    is_outvoted = any(one.job == job for one in state.proofs.suspicions.values())
    if is_outvoted or any(t_unix_s > since_unix_s for t_unix_s in state.marks.suspicions.get(job, ())):
        return "what it has computed since is suspect"
    nodes = {*homes, *(shard.node for shard in checkpoint.shards), *(lineage.nodes if lineage else ())}
    if failed := nodes & state.maintenance.failed_since(since_unix_s):
        return f"{min(failed)} has failed its test"
    for incident in (*state.incidents.open(), *state.incidents.since(since_unix_s)):
        kinds = {incident.kind, *(finding.get("kind") for finding in incident.findings)}
        if not kinds.isdisjoint(_CORRUPTING) and (incident.job == job or incident.node in nodes):
            return f"incident {incident.id} casts doubt on them"
    return ""
