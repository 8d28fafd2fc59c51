"""Assemble checkpoints from shard copies, apply retention, and sanity-check their contents."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from gridagent.wire import (
    CHECKPOINT_TIERS,
    COMMON_TIERS,
    FIRST_TIERS,
    MEMORY_KEPT,
    PARTS,
    Copy,
    Item,
    Schedule,
    Snapshot,
    Vitals,
)
from gridagent.wire.preemption import StartAnswer
from gridagent.wire.protection import SLOT
from gridctl.errors import Refused
from gridctl.model import topics
from gridctl.model.fleet import Node, join_names
from gridctl.model.records import Audit, CheckpointRecord, FindingRecord, Note, PlanRecord, RecordData, given
from gridctl.model.recovery.checkpoints import FINAL, GOOD, Catalog, Checkpoint, Difference, Removal
from gridctl.model.runbooks import CHECKPOINT_NOW

#: Rules whose findings suggest that a job's state is corrupt.
_SUSPICIOUS = ("progress.no-number", "progress.loss-spike")
#: The watchdog reports at most this many steps after the first abnormal loss.
_LAG_STEPS = 32
#: Retention keeps a checkpoint for a series' first suspicion and for this many of its latest.
_SUSPICIONS = 3
_POLICY = "policy"
#: As in `Checkpointing`.
Rewinds = list[tuple[int, int, int]]


class Marks:
    """The journal's facts about checkpoints, by id."""

    def __init__(self) -> None:
        self.seen: dict[str, str] = {}  #: the digest from when it was complete and all signers were trusted
        self.tried: dict[str, tuple[str, str]] = {}  #: the last outcome, and why
        self.verified: dict[str, float] = {}  #: if ever verified: the magnitude of its parameters
        self.pinned: set[str] = set()
        self.suspicions: dict[str, list[float]] = defaultdict(list)  #: times, by job
        self.rewinds: dict[str, list[tuple[int, int, int]]] = {}  #: by series started in this journal
        self.retired: set[str] = set()  #: escrow keys
        self.reading: dict[str, str] = {}  #: by job: the checkpoint being verified
        self.jobs: set[str] = set()  #: those that were ever given checkpoint settings
        self.restore_sessions: set[str] = set()  #: for which no restore is to be begun unasked any more
        self.restores_begun: dict[str, list[float]] = defaultdict(list)  #: times, by session
        self.failed_restores: dict[str, str] = {}  #: session -> why its last restore loaded no checkpoint

    def take(self, record: RecordData) -> None:
        """Apply one journal record."""
        match record:
            case CheckpointRecord():
                self._take_state(record)
            case FindingRecord(rule=rule, why=[_, *_]) if rule in _SUSPICIOUS:
                self.suspicions[topics.job_of_loss(record)].append(given(record.t_unix_s))
            case Note(job=str(job), divergence={"found": {"since_unix_s": since_unix_s}}):
                self.suspicions[job].append(since_unix_s)
            case Note(job=str(job), suspect_since_unix_s=float(since_unix_s)):
                self.suspicions[job].append(since_unix_s)
            case Audit(what="checkpoint-pin" | "checkpoint-unpin" as what, id=str(name)):
                (self.pinned.add if what == "checkpoint-pin" else self.pinned.discard)(name)
            case Audit(what="checkpoint-restore", rest=details):
                self._take_restore(record, details["session"], details.get("failure"))
                self.rewinds.update(details.get("rewinds", {}))
            case Audit(what="key-retired", rest=details):
                self.retired.update(details["keys"])
            case PlanRecord(plan=plan) if plan["runbook"] in ("checkpoint", CHECKPOINT_NOW):
                self.jobs.add(plan["job"])
                for step in plan["steps"]:
                    for call in step.get("calls", [])[:1] if step["name"] == "checkpoint" else ():
                        self.rewinds.setdefault(call["args"]["series"], [])

    def _take_restore(self, record: Audit, session: str, failure: str | None) -> None:
        """A restore of gridctl's own that has come to no verdict is begun again, by whoever leads then."""
        if record.state == "begun":
            self.restores_begun[session].append(record.t_unix_s or 0.0)
        if record.state == "failed" or record.who != _POLICY:
            self.restore_sessions.add(session)
        self.failed_restores.pop(session, None)
        if failure is not None:
            self.failed_restores[session] = failure

    def _take_state(self, record: CheckpointRecord) -> None:
        name, state = record.path, record.state
        if state == "written":
            self.seen[name] = given(record.sha256)
        elif state in ("verified", "rejected", "failed"):
            self.tried[name] = (state, given(record.why))
        if state == "verified":
            self.verified[name] = record.magnitude or 0.0
        elif state == "rejected":
            self.suspicions[given(record.job)].append(given(record.taken_unix_s))
        elif state == "removed":
            self.seen.pop(name, None)


def assemble(copies: Iterable[Copy], marks: Marks) -> list[Checkpoint]:
    """Return the checkpoints by series, oldest first. Wall-clock time orders only the series."""
    named = defaultdict(list)
    for copy in copies:
        named[copy.shard.checkpoint].append(copy)
    found = []
    for series in by_series(_checkpoint(name, group, marks) for name, group in named.items()):
        rewinds = rewinds_of(series, marks)
        marked = [replace(c, abandoned=_is_abandoned(c.epoch, c.step, rewinds)) for c in series]
        kept = dict(_protected(marked, marks))
        found += [replace(checkpoint, kept=kept.get(checkpoint.id, "")) for checkpoint in marked]
    return found


def rewinds_of(series: Sequence[Checkpoint], marks: Marks) -> Rewinds:
    """Return what a series has rolled back. The latest rewind wins."""
    trusted = [c.copies[0].shard.order for c in series if c.state != "untrusted"]
    histories = [marks.rewinds.get(series[0].series, []), *(order.rewinds for order in trusted)]
    return max(histories, key=lambda history: history[-1][1] if history else -1)


def _is_abandoned(epoch: int, step: int, rewinds: Rewinds) -> bool:
    return any(first <= epoch <= last and step > kept for first, last, kept in rewinds)


def newest_slots(
    by_node: Mapping[str, Sequence[Snapshot]],
    homes: Mapping[int, str],
    series: str,
    after: Checkpoint,
    rewinds: Rewinds,
) -> tuple[int, int] | None:
    """Return the generation and the step of the newest slots that all ranks have, if a checkpoint is older.

    `homes` has each rank's node. Its slots must lie there, since they have no signature.
    """
    ranks = defaultdict(set)
    for node, slots in by_node.items():
        for slot in slots:
            if (slot.tier, slot.series, homes.get(slot.rank)) == (SLOT, series, node):
                ranks[slot.epoch, slot.step].add(slot.rank)
    usable = (
        (epoch, step)
        for (epoch, step), found in ranks.items()
        if found == homes.keys() and len(homes) == after.world_size
        if epoch >= after.epoch and step > after.step and not _is_abandoned(epoch, step, rewinds)
    )
    return max(usable, default=None)


def by_series(checkpoints: Iterable[Checkpoint]) -> list[list[Checkpoint]]:
    """Group checkpoints by series; a job's most recently written series comes last."""
    found = defaultdict(list)
    for checkpoint in sorted(
        checkpoints, key=lambda checkpoint: (checkpoint.epoch, checkpoint.step, checkpoint.is_final)
    ):
        found[checkpoint.job, checkpoint.series].append(checkpoint)
    return sorted(found.values(), key=lambda series: (series[-1].job, series[-1].t_unix_s))


def _without_superseded(copies: list[Copy]) -> list[Copy]:
    """Sort the copies, and drop a revoked node's version of a shard if there is a trusted one."""
    trusted = {copy.shard.rank for copy in copies if not copy.revoked}
    digests = {copy.sha256 for copy in copies if not copy.revoked or copy.shard.rank not in trusted}
    return sorted(
        (copy for copy in copies if copy.sha256 in digests),
        key=lambda copy: (copy.shard.rank, CHECKPOINT_TIERS.index(copy.tier), copy.holder),
    )


def _checkpoint(name: str, copies: list[Copy], marks: Marks) -> Checkpoint:
    copies = _without_superseded(copies)
    ranks = defaultdict(list)
    for copy in copies:
        ranks[copy.shard.rank].append(copy)
    shards, first = [group[0].shard for group in ranks.values()], copies[0].shard
    sha256 = hashlib.sha256(" ".join(sorted({copy.sha256 for copy in copies})).encode()).hexdigest()
    tried = marks.tried.get(name, (FINAL if first.is_final else "written", ""))
    state, why = _state(ranks, tried, seen=marks.seen.get(name) == sha256)
    if any(shard.order.escrow in marks.retired for shard in shards):
        state, why = "retired", "stale key: its escrow key was destroyed"
    complete = len(ranks) == first.world_size
    needs = {
        c.holder for group in ranks.values() for c in group if _tiers(group) and not _tiers(group, c.holder)
    }
    return Checkpoint(
        id=name,
        job=first.job,
        series=first.order.series,
        tenant=first.order.tenant,
        epoch=first.epoch,
        step=first.step,
        world_size=first.world_size,
        t_unix_s=first.t_unix_s,
        parent=next((shard.parent for shard in shards if shard.parent), ""),
        sha256=sha256,
        bytes={part: sum(shard.bytes.get(part, 0) for shard in shards) for part in PARTS},
        written_bytes={part: sum(shard.written_bytes.get(part, 0) for shard in shards) for part in PARTS},
        state=state,
        why=why,
        tiers=_complete_tiers([_tiers(group) for group in ranks.values()]) if complete else [],
        needs=sorted(needs),
        pinned=name in marks.pinned,
        is_final=first.is_final,
        copies=copies,
    )


def _tiers(copies: Sequence[Copy], without: str = "") -> set[str]:
    """Return the tiers that hold a complete copy of one rank's shard."""
    intact = [c.tier for c in copies if not c.flaw and (c.holder != without or c.tier in COMMON_TIERS)]
    return {t for t in intact if t != "erasure" or intact.count(t) >= copies[0].shard.order.schedule.data}


def _complete_tiers(by_rank: Sequence[set[str]]) -> list[str]:
    """Return the tiers that hold all shards. The first tiers add up: a job's nodes may differ in theirs."""
    complete = set.intersection(*by_rank)
    if all(tiers.intersection(FIRST_TIERS) for tiers in by_rank):
        complete |= set.union(*by_rank).intersection(FIRST_TIERS)
    return [tier for tier in CHECKPOINT_TIERS if tier in complete]


def _state(ranks: Mapping[int, list[Copy]], tried: tuple[str, str], *, seen: bool) -> tuple[str, str]:
    copies = [copy for group in ranks.values() for copy in group]
    size = copies[0].shard.world_size
    if len(ranks) < size or max(ranks) >= size:
        missing = next((rank for rank in range(size) if rank not in ranks), size)
        return "incomplete", f"found {len(ranks)} of {size} rank manifests; missing rank {missing}"
    if len({copy.sha256 for copy in copies}) > size:
        return "incomplete", "two processes wrote the same rank's shard"
    if not seen and (revoked := {copy.shard.node for copy in copies if copy.revoked}):
        return (
            "untrusted",
            f"signed by revoked node {join_names(revoked)}, and not seen before the revocation",
        )
    if len(replicas := {copy.shard.replicas for copy in copies}) > len(dict(replicas)):
        return "rejected", "parameters or optimizer state differ between ranks that should be replicas"
    for rank, group in ranks.items():
        if not _tiers(group) and tried[0] != "rejected":
            flaws = [f"{copy.tier} of {copy.holder}: {copy.flaw}" for copy in group if copy.flaw]
            return "damaged", f"rank {rank}: {'; '.join(flaws) or 'too few fragments were found'}"
    return tried


# ----------------------------------------------------------------------------------------- retention


def _last_before(
    among: list[Checkpoint], suspect: Checkpoint | None, suspicions: list[float]
) -> list[Checkpoint]:
    """Return the last checkpoints before a suspect one, and before the times when a fault was suspected."""
    before = [c for c in among if suspect and (c.epoch, c.step) < (suspect.epoch, suspect.step)][-1:]
    for t_unix_s in (*suspicions[:1], *suspicions[-_SUSPICIONS:]):
        earlier = [c for c in among if c.t_unix_s < t_unix_s]
        certainly = [c for c in earlier if c.t_unix_s + _LAG_STEPS * c.copies[0].shard.step_s < t_unix_s]
        before += (certainly[-1:] or earlier[:1]) + earlier[-1:]
    return before


def _protected(series: Sequence[Checkpoint], marks: Marks) -> Iterator[tuple[str, str]]:
    """Yield (id, reason) of the checkpoints that retention must keep.

    Checkpoints that were complete earlier count as well as those complete now: their node may return soon.
    """
    suspicions = sorted(t for t in marks.suspicions.get(series[0].job, []) if t > series[0].t_unix_s)
    suspect = next(filter(_is_suspect, series), None)
    sane = [c for c in series if c.state != "rejected" and not _diverges(c)]
    good = [c for c in sane if c.state in GOOD and not c.abandoned]
    for among in (good, [c for c in sane if c.id in marks.seen]):
        yield from ((c.id, "last before a suspect step") for c in _last_before(among, suspect, suspicions))
    for among in (good, [c for c in series if c.state != "retired"]):
        yield from [(c.id, "newest verified") for c in among if c.id in marks.verified][-1:]
    yield from ((name, "being verified") for name in marks.reading.values())
    yield from ((c.id, "pinned") for c in series if c.pinned)


def _is_suspect(checkpoint: Checkpoint) -> bool:
    if checkpoint.abandoned or checkpoint.is_final:
        return False
    return checkpoint.state == "rejected" or _diverges(checkpoint)


def _diverges(checkpoint: Checkpoint) -> bool:
    return any(copy.shard.loss in ("nan", "inf", "-inf") for copy in checkpoint.copies)


def schedule_of(series: Sequence[Checkpoint]) -> Schedule:
    """Return a series' latest schedule, as recorded in its checkpoints."""
    newest = max(series, key=lambda c: (c.state != "untrusted", c.epoch, c.step))
    return newest.copies[0].shard.order.schedule


def removals(catalog: Catalog, keep: int = 0) -> list[Removal]:
    """Return what retention removes. Each series and tier keeps its newest `keep` good ones, and all `kept`.

    Up to `keep` incomplete or rejected ones newer than those also stay; all do while a source is unreachable.
    A final one stays until a later one is complete.
    """
    found = []
    for series in by_series(catalog.checkpoints):
        trusted = [c for c in series if c.state != "untrusted"]
        for tier in CHECKPOINT_TIERS:
            count = MEMORY_KEPT if tier == "memory" else keep or schedule_of(series).keep
            in_tier = [c for c in trusted if any(copy.tier == tier for copy in c.copies)]
            good = [c for c in in_tier if c.state in GOOD and tier in c.tiers and not c.abandoned][-count:]
            oldest = in_tier.index(good[0]) if len(good) == count else 0
            parts = [
                c for c in in_tier[oldest:] if not catalog.blind and c.state in ("incomplete", "rejected")
            ]
            finals = [c for c in in_tier[oldest:] if c.state == FINAL and tier in c.tiers]
            found += [
                Removal(c.id, tier, sorted({copy.holder for copy in c.copies if copy.tier == tier}))
                for c in (*in_tier[:oldest], *parts[:-count], *finals[:-1])
                if not c.kept
            ]
    return found


# ----------------------------------------------------------------------------------------- selection, checks


def named(catalog: Catalog, name: str) -> list[Checkpoint]:
    """Return the checkpoint for an id or JOB@STEP, after that step's final one; for JOB, its last series.

    The newest is first.

    Raises `Refused` if the name is unknown or ambiguous.
    """
    found = [c for c in catalog.checkpoints if c.matches_name(name)]
    if not found:
        blind = f" ({catalog.blind[0]})" if catalog.blind else ""
        raise Refused(
            "unknown-checkpoint", f"no checkpoint {name} was found{blind}: see `gridctl checkpoint list`"
        )
    if "@" not in name:
        return [c for c in reversed(found) if c.series == found[-1].series]
    if sum(not c.is_final for c in found) > 1 or len({c.series for c in found}) > 1:
        raise Refused("bad-request", f"{name} is ambiguous: specify one of {join_names(c.id for c in found)}")
    return found[::-1]


def how_to_start(job: str, catalog: Catalog, marks: Marks) -> StartAnswer:
    """Return whether a job with --auto-resume has a checkpoint. It starts fresh only if it never had one."""
    found = [c for c in reversed(catalog.checkpoints) if c.job == job and not c.is_final]
    if usable := next((c for c in found if not reason_unusable(c, job)), None):
        return StartAnswer([], "resume", f"its newest complete checkpoint is {usable.id}")
    if catalog.blind and (found or job in marks.jobs):
        return StartAnswer([], "wait", f"its checkpoint may be out of reach: {catalog.blind[0]}")
    known = [name for name in marks.seen if name.startswith(f"{job}@")]
    known += [c.id for c in found if c.state != "incomplete"]
    if known:
        why = next(
            (f" ({reason_unusable(c, job)})" for c in found if c.id == known[-1]), " (it was not found)"
        )
        text = (
            f"its checkpoint {known[-1]} cannot be used{why}. Bring it back, or start over under another"
            " --job"
        )
        return StartAnswer([], "wait", text)
    return StartAnswer([], "fresh", "it has no checkpoint")


def reason_unusable(checkpoint: Checkpoint, name: str, *, force: bool = False) -> str:
    """Return why no job may continue from a checkpoint, or ""."""
    if checkpoint.is_final:
        return "it holds what training has ended with, and can only be exported"
    return _reason_unreadable(checkpoint, name, force=force)


def _reason_unreadable(checkpoint: Checkpoint, name: str, *, force: bool) -> str:
    """A damaged one is tried: tiers with damage in different chunks may add up to a complete copy."""
    if checkpoint.state in ("incomplete", "retired") or (
        checkpoint.state in ("rejected", "untrusted") and not force
    ):
        return f"{checkpoint.state}: {checkpoint.why}"
    return "the job was rolled back to an earlier step" if checkpoint.abandoned and "@" not in name else ""


def to_export(catalog: Catalog, name: str, *, force: bool, last_step: int = 0) -> Checkpoint:
    """Return the named checkpoint, or a job's newest usable one; its `why` names what was passed over.

    `last_step`: the steps of a job that has finished. Its earlier ones must be named. Raises `Refused`.
    """
    passed: list[str] = []
    for checkpoint in named(catalog, name):
        if not (why := _reason_unreadable(checkpoint, name, force=force)):
            if "@" not in name and checkpoint.step < last_step:
                raise Refused("not-possible", "; ".join([_not_the_last(checkpoint, last_step), *passed[:1]]))
            blind = [f"newer ones may exist: {text}" for text in catalog.blind[:1] if "@" not in name]
            return replace(checkpoint, why="; ".join(filter(None, (checkpoint.why, *passed[:1], *blind))))
        passed.append(f"{checkpoint.id} cannot be exported ({why})")
    raise Refused("not-possible", "; ".join([passed[0], *catalog.blind[:1]]))


def _not_the_last(checkpoint: Checkpoint, last_step: int) -> str:
    return (
        f"{checkpoint.job} has finished at step {last_step}, but its newest sound checkpoint is of step"
        f" {checkpoint.step}. To export that, name it: {checkpoint.job}@{checkpoint.step}"
    )


def may_retry(checkpoint: Checkpoint, marks: Marks) -> bool:
    """Return whether a trial rejected the checkpoint, so that it may be tried again.

    An untrusted one is never retried: its manifest names a script to run.
    """
    return checkpoint.state == "rejected" and checkpoint.id in marks.tried


def magnitude(vitals: Sequence[Vitals]) -> float:
    """Return the mean magnitude of all ranks' parameters."""
    return sum(rank.magnitude * rank.count for rank in vitals) / max(1, sum(rank.count for rank in vitals))


def sanity_problem(
    vitals: Sequence[Vitals], before: float | None, min_magnitude: float, ratios: tuple[float, float]
) -> str:
    """Return why a checkpoint with valid digests is unusable, or "".

    `before` is the magnitude of the last verified checkpoint.
    """
    for rank in vitals:
        if rank.diverged:
            return f"{rank.diverged} contains NaN or infinity"
        if rank.faintest and rank.faintest_magnitude < min_magnitude:
            return f"{rank.faintest} has collapsed: its mean magnitude is {rank.faintest_magnitude:.1e}"
    now = magnitude(vitals)
    if any(rank.count for rank in vitals) and not now:
        return "all parameters are zero"
    if before and not ratios[0] <= now / before <= ratios[1]:
        return f"mean parameter magnitude is {now:.1e}, but was {before:.1e} in the last verified checkpoint"
    return ""


def differences(old: Sequence[Sequence[Item]], new: Sequence[Sequence[Item]]) -> Iterator[Difference]:
    """Compare two checkpoints by digest. Each argument has the items of all ranks."""
    sides: list[dict[str, list[Item]]] = [defaultdict(list), defaultdict(list)]
    for side, ranks in zip(sides, (old, new), strict=True):
        for item in (item for items in ranks for item in items if item.at >= 0):
            side[item.name].append(item)
    for name in sorted({*sides[0], *sides[1]}):
        was, now = (sorted(side[name], key=lambda item: item.offset) for side in sides)
        if not (was and now):
            change = "added" if now else "removed"
        elif (
            was[0].whole and was[0].whole == now[0].whole and [i.shape for i in was] != [i.shape for i in now]
        ):
            change = "resharded"
        else:
            before, after = (
                [(item.dtype, item.shape, item.digest) for item in items] for items in (was, now)
            )
            change = "same" if before == after else "changed"
        yield Difference(name, (now or was)[0].category, change, sum(item.bytes for item in now or was))


def slowest_writers(checkpoint: Checkpoint, nodes: Iterable[Node]) -> list[dict[str, Any]]:
    """Return the slowest node of each class, with its time and its bytes.

    A rank's time may be that of the checkpoint before: leaving out late reports would leave out the slow.
    """
    sizes = {shard.rank: sum(shard.bytes.values()) - shard.frozen_bytes for shard in checkpoint.shards}
    slowest: dict[tuple[str, int], dict[str, Any]] = {}
    for node in nodes:
        times_s = {
            rank.rank: saving.write_s
            for rank in (node.status.ranks if node.status else [])
            if (saving := rank.protection.saving)
            and saving.order.series == checkpoint.series
            and saving.write_s
        }
        if node.status and (size_bytes := sum(sizes.get(rank, 0) for rank in times_s)):
            own = {"node": node.name, "write_s": max(times_s.values()), "bytes": size_bytes}
            kind = (node.status.gpu_model, node.status.gpus)
            slowest[kind] = max(own, slowest.get(kind, own), key=lambda one: one["write_s"])
    return list(slowest.values())
