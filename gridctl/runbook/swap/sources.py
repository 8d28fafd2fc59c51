"""Choose where a dead rank's state comes from, and count the steps that this loses. Pure.

In order of preference: a slot that a hot standby holds, any other slot, a snapshot in a node's memory, on its
disk, in the remote store. All ranks go back to the step of that copy.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from gridagent.wire import TIERS, Snapshot
from gridagent.wire.protection import SLOT
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Rank, Spare
from gridctl.model.plans import Request, Source

STANDBY = "standby"
_STEPS_NAMED = 8
#: Slots are looked for on the nodes that ranks have left in so many handovers.
_MOVES_MAX = 4


class Copy(msgspec.Struct, frozen=True):
    """A snapshot, and a node that can read it."""

    node: str
    snapshot: Snapshot
    is_held: bool = False  #: by the process of a hot standby, so that nothing is fetched


class StoredSnapshots(msgspec.Struct, frozen=True):
    """A job's snapshots on the nodes."""

    copies: Sequence[Copy]
    #: By rank, the last step in its node's stream. A lost node's last status is older.
    streamed_steps: Mapping[int, int] = {}
    #: By generation and rank, the node from which a handover was to move that rank.
    former_nodes: Mapping[tuple[int, int], str] = {}
    #: The sessions of dead ranks whose agent has restarted since, and so has lost their slots.
    forgotten: frozenset[str] = frozenset()


class StateSources(msgspec.Struct, frozen=True, kw_only=True):
    """The chosen sources of state."""

    back: dict[int, Copy] = {}  #: rank -> its snapshot, for all ranks; empty without a rollback
    steps_lost: int = 0
    sources: list[Source] = []

    @property
    def snapshot(self) -> Snapshot:
        """One of the snapshots of `back`, which have the same series and step."""
        return self.back[min(self.back)].snapshot


def live_buddy(rank: Rank, job: Job) -> Rank | None:
    """Return the rank's live buddy, which keeps its start-up recording."""
    return next((r for r in job.ranks if r.ward == rank.rank and r.state == "standing"), None)


def must_go_back(request: Request, job: Job) -> bool:
    """Return whether the request needs a slot or a snapshot of every rank."""
    return job.state == "standing" or request.traits.rolls_back or bool(request.source) or request.step >= 0


def choose_snapshot(
    request: Request, job: Job, dead: Sequence[Rank], stored: StoredSnapshots, spares: Mapping[int, Spare]
) -> StateSources:
    """Choose the requested step, or the newest of which every rank has a copy. Raises `Refused`.

    `spares` are those that will take the ranks that leave.
    """
    held = _held_by_standbys(job, dead, spares)
    stored = msgspec.structs.replace(stored, copies=_reachable([*held, *stored.copies], job))
    copies = _best_first(stored.copies, job)
    ranks_to_restore = {rank.rank for rank in dead or job.ranks}
    by_tier = {
        tier: _complete_sets(
            [c for c in copies if c.snapshot.tier == tier or c.snapshot.rank not in ranks_to_restore], job
        )
        for tier in TIERS
    }
    offered = (
        [] if request.source in (STANDBY, SLOT) else by_tier.get(request.source, _complete_sets(copies, job))
    )
    if request.before_step >= 0:
        offered = _before(request.before_step, offered, job)
    elif job.state != "standing" and not request.source and request.step < 0:
        offered = by_tier["disk"] or by_tier["remote"] or offered
    back = next((copy_set for copy_set in offered if request.step in (-1, _step(copy_set))), None)
    if slots := _newer_slots(request, job, dead, stored, back):
        name = STANDBY if _are_held(slots, dead) else SLOT
        source = Source(name, True, _lost(job, slots), f"has step {_step(slots)}")
        return StateSources(back=slots, steps_lost=_lost(job, slots), sources=[source])
    if back is None:
        raise Refused("state-lost", _no_snapshot_text(request, job, offered))
    used = {back[rank].snapshot.tier for rank in ranks_to_restore}
    sources = []
    for tier, sets in by_tier.items():
        best = back if tier in used else next(iter(sets), None)
        text = f"has steps {_steps(sets)}" if sets else "has no step that covers all ranks"
        sources.append(Source(tier, tier in used, _lost(job, best) if best else None, text))
    return StateSources(back=back, steps_lost=_lost(job, back), sources=sources)


def _held_by_standbys(job: Job, dead: Sequence[Rank], spares: Mapping[int, Spare]) -> Iterator[Copy]:
    for rank in dead:
        if (spare := spares.get(rank.rank)) and spare.following and job.slot_order:
            for epoch, step in spare.following.slots:
                yield Copy(spare.node, Snapshot(job.slot_order.series, rank.rank, epoch, step, SLOT), True)


def _are_held(slots: Mapping[int, Copy], dead: Sequence[Rank]) -> bool:
    return bool(dead) and all(slots[rank.rank].is_held for rank in dead)


def _held_ranks(job: Job) -> list[Rank]:
    """Return the ranks that are blocked between two steps, from where they cannot go back."""
    return [rank for rank in job.ranks if rank.state == "standing" and rank.protection.is_held]


def _reachable(copies: Sequence[Copy], job: Job) -> list[Copy]:
    steps = {rank.step for rank in _held_ranks(job)}
    return [copy for copy in copies if steps <= {copy.snapshot.step}]


def _newer_slots(
    request: Request, job: Job, dead: Sequence[Rank], stored: StoredSnapshots, back: Mapping[int, Copy] | None
) -> dict[int, Copy]:
    """Return, by rank, the best slots that cover all ranks, if they lose fewer steps than `back`.

    They are for a stalled job whose request names no other state.
    """
    names_step = request.step >= 0 or request.before_step >= 0 or request.traits.rolls_back
    if names_step or request.source in TIERS or job.state != "standing":
        return {}
    believed = _believed_holders(request, job, stored.forgotten)
    slots = [
        copy
        for copy in stored.copies
        if copy.snapshot.tier == SLOT
        if copy.is_held or _is_believed(copy, job, believed, stored.former_nodes)
        if _is_in_history(copy.snapshot, job)
    ]
    sets = _complete_sets(slots, job)
    of_standbys = next((one for one in sets if _are_held(one, dead)), {})
    if request.source == STANDBY:
        return of_standbys
    reported = _last_reported_step(job, stored)
    best = next((one for one in sets if _step(one) <= reported), sets[0] if sets else {})
    # A standby was compared with its rank in every step.
    if of_standbys and all(_step(of_standbys) >= _step(other) for other in (best, back) if other):
        return of_standbys
    return best if best and (back is None or _step(best) > _step(back)) else {}


def _last_reported_step(job: Job, stored: StoredSnapshots) -> int:
    """Only a repeated step whose losses are known can show state that no copy holds. It is worth one step."""
    return min(
        rank.step - 1 if rank.state == "standing" else max(rank.step, stored.streamed_steps.get(rank.rank, 0))
        for rank in job.ranks
    )


def _is_believed(
    copy: Copy, job: Job, believed: Mapping[int, tuple[str, str]], former_nodes: Mapping[tuple[int, int], str]
) -> bool:
    """A new process may die before its first slot. Those of the rank's earlier process then count."""
    slot = copy.snapshot
    moves = ((epoch, slot.rank) for epoch in range(max(slot.epoch, job.epoch - _MOVES_MAX), job.epoch))
    former = next(filter(None, map(former_nodes.get, moves)), None)
    if former is None:
        return (copy.node, slot.sender) == believed.get(slot.rank)
    if slot.sender:
        return slot.sender == former and any(r.node == copy.node and r.state == "standing" for r in job.ranks)
    return copy.node == former


def _believed_holders(request: Request, job: Job, forgotten: frozenset[str]) -> dict[int, tuple[str, str]]:
    """Return, by rank, the only node whose slots count, and who must have sent them there.

    A slot has no signature. So that is the rank's own node while it answers: it alone knows whether the rank
    has disowned its slots. For a lost node it is the buddy, if a rank of the job waits there. Such a node
    could spoil the model through its gradients anyway. Only one node can be assumed dead, and that is all
    that the second holders of the stripes make up for.
    """
    waiting = {rank.node for rank in job.ranks if rank.state == "standing"}
    believed = {}
    for rank in job.ranks:
        order = rank.protection.replication
        if not (request.assume_dead and rank.node == request.node) and rank.session not in forgotten:
            believed[rank.rank] = (rank.node, "")
        elif order and order.buddy in waiting:
            believed[rank.rank] = (order.buddy, rank.node)
    return believed


def newest_snapshots(copies: Sequence[Copy], job: Job) -> dict[int, Copy]:
    """Return, by rank, the snapshots of the newest step that covers all ranks; empty if there is none."""
    return next(iter(_complete_sets(_best_first(copies, job), job)), {})


def _best_first(copies: Sequence[Copy], job: Job) -> list[Copy]:
    """Return the copies of snapshots that are in the job's history, by tier and by distance."""
    # While a job trains, snapshots in memory are replaced before anyone has read the plan.
    order = TIERS if job.state == "standing" else (*TIERS[1:], TIERS[0])
    homes = {rank.rank: rank.node for rank in job.ranks}
    return sorted(
        (c for c in copies if c.snapshot.tier in TIERS and _is_in_history(c.snapshot, job)),
        key=lambda c: (order.index(c.snapshot.tier), c.node != homes.get(c.snapshot.rank), c.node),
    )


def _before(step: int, offered: list[dict[int, Copy]], job: Job) -> list[dict[int, Copy]]:
    """Return the snapshots from before a step ran. Raises `Refused` if there are only later ones."""
    earlier = [copy_set for copy_set in offered if _step(copy_set) <= step]
    if offered and not earlier:
        text = f"{job.name} has no snapshot from before step {step}, only of steps {_steps(offered)}"
        remedy = f"`gridctl recover restart {job.name} --before {step}` goes back to a checkpoint"
        raise Refused("state-lost", f"{text}: {remedy}")
    return earlier


def _is_in_history(snapshot: Snapshot, job: Job) -> bool:
    """Return whether the snapshot is not of a step that was rolled back, perhaps for having diverged."""
    rewinds = [*(job.slot_order.rewinds if job.slot_order else []), [job.epoch - 1, job.step]]
    return not any(snapshot.epoch <= epoch and snapshot.step > step for epoch, step in rewinds)


def _complete_sets(copies: Sequence[Copy], job: Job) -> list[dict[int, Copy]]:
    """Return {rank: first copy} for each boundary of which all ranks have a snapshot, newest first."""
    sets: dict[tuple[int, int], dict[int, Copy]] = {}
    for copy in copies:
        sets.setdefault((copy.snapshot.epoch, copy.snapshot.step), {}).setdefault(copy.snapshot.rank, copy)
    # An absent rank's share is in its adopter's snapshots, but not in those from before it was adopted.
    first_epoch = max(rank.protection.adopted_epoch for rank in job.ranks)
    present = set(range(job.world_size)).difference(job.absent)
    newest_first = (sets[key] for key in sorted(sets, reverse=True) if key[0] >= first_epoch)
    return [copy_set for copy_set in newest_first if copy_set.keys() == present]


def _step(back: Mapping[int, Copy]) -> int:
    return back[min(back)].snapshot.step


def _lost(job: Job, back: Mapping[int, Copy]) -> int:
    """Return the steps lost by a rollback."""
    return max(0, job.steps_done - _step(back))


def _steps(sets: Sequence[Mapping[int, Copy]]) -> str:
    return ", ".join(str(_step(copies)) for copies in sets[:_STEPS_NAMED])


def _no_snapshot_text(request: Request, job: Job, offered: Sequence[Mapping[int, Copy]]) -> str:
    requeue = "requeue the job to restart it from its checkpoint"
    if offered:
        return f"no snapshot of step {request.step}; available steps: {_steps(offered)}"
    if request.source:
        return f"no state is available from {request.source}: omit --from"
    if held := _held_ranks(job):
        where = f"rank {held[0].rank} is blocked in a collective outside of session.attempt()"
        return f"{where}, before step {held[0].step}, and some rank has no copy of that step: {requeue}"
    what = "no step has a snapshot of every rank" if job.replication else "`gridctl snapshot` was not set up"
    what += " since the job shrank" if job.absent and job.replication else ""
    if job.state == "standing" and not request.traits.rolls_back:
        what = f"no step has a slot of every rank, and {what}"
    return f"{what}: {requeue}"
