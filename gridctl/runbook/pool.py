"""Decide where the pool parks spares, and which it ends. Pure.

The pool only refills *slots*: places in which it has seen a rank or a spare that no scheduler started.
A spare's slot lasts. A rank's slot ends with its job, whose user may want the GPUs for the next one.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from msgspec.structs import replace

from gridagent.common.backoff import backoff_s
from gridagent.common.plural import plural
from gridagent.wire import NodeStatus, Owner, RankStatus, SpareStatus
from gridctl.model.fleet import ACTIVE_STATES, Job, Node
from gridctl.model.recovery.pool import Slot

TRIES_MAX = 6
#: A spare that has lived this long was parked successfully.
LASTED_S = 60.0
_BACK_OFF_S = 4.0
_RETURN_S = 120.0


@dataclass(frozen=True)
class Occupant:
    """A live rank, spare or runner. A runner stands for its child."""

    gpus: list[int]
    owner: Owner | None
    job: str  #: "": a spare
    session: str
    managed: bool  #: a scheduler or a launcher decides what follows it


@dataclass
class Usage:
    """What the fleet's jobs mean for the pool."""

    live: set[str] = field(default_factory=set)  #: jobs with a process on a node that answers
    troubled: set[str] = field(default_factory=set)  #: those that are stalled or miss a rank
    holding: set[str] = field(default_factory=set)  #: nodes with a current rank
    reserved: dict[str, str] = field(default_factory=dict)  #: node -> why it is left to a live job


def usage_of(nodes: Iterable[Node], jobs: Iterable[Job]) -> Usage:
    """Return which jobs live, and what they need of each node."""
    usage = Usage()
    runners = [(n.name, runner) for n in nodes if n.reachable and n.status for runner in n.status.runners]
    # A runner knows better than its child, which looks alive while it is suspended.
    with_runner = {(name, runner.job) for name, runner in runners if not runner.gone}
    for job in jobs:
        if not any(rank.state in ACTIVE_STATES for rank in job.ranks):
            continue
        usage.live.add(job.name)
        if job.state != "training":
            usage.troubled.add(job.name)
        for rank in (rank for rank in job.ranks if (rank.node, job.name) not in with_runner):
            if rank.state in ACTIVE_STATES:
                usage.holding.add(rank.node)
            elif rank.state == "finished" or not job.quorum:  # a quorum job waits for a spare instead
                usage.reserved[rank.node] = f"rank {rank.rank} of {job.name} is {rank.state} there"
    newest: dict[tuple[str, str], int] = {}
    for _, runner in runners:
        if not runner.gone:
            usage.live.add(runner.job)
            launch = runner.job, runner.launch
            newest[launch] = max(newest.get(launch, 0), runner.attempt)
    for name, runner in runners:
        if runner.rank < 0 or runner.attempt != newest.get((runner.job, runner.launch)):
            continue
        if runner.state == "running" and not (runner.gone or runner.suspended):
            usage.holding.add(name)
        else:
            usage.troubled.add(runner.job)
            usage.reserved[name] = f"rank {runner.rank} of {runner.job} does not run there"
    return usage


def occupants_of(status: NodeStatus) -> list[Occupant]:
    """Return the processes that use a node."""
    runners = [runner for runner in status.runners if not runner.gone]
    children, pids = {r.process for r in runners}, {r.pid for r in runners}
    found = [Occupant(r.gpus, r.owner, r.job, "", bool(r.seat.allocation or r.seat.pod)) for r in runners]
    with_runner = {runner.job for runner in runners}
    sessions: list[tuple[str, RankStatus | SpareStatus]] = [
        *((rank.job, rank) for rank in status.ranks if rank.state in (*ACTIVE_STATES, "frozen")),
        *(("", spare) for spare in status.spares),
    ]
    for job, process in sessions:
        seat = process.seat
        is_child = process.session in children or (job or seat.slot_of) in with_runner
        if not (is_child or (process.pid and process.pid in pids)):
            managed = seat.managed or seat.pod is not None
            found.append(Occupant(process.gpus, process.owner, job, process.session, managed))
    for runner in status.runners:  # one that was borrowed parks again by itself, once it has imported torch
        returns = runner.borrowed and runner.gone and runner.state in ("finished", "ended", "idle")
        is_recent = status.now_unix_s - runner.changed_unix_s < _RETURN_S
        if returns and is_recent and all(other.gpus != runner.gpus for other in found):
            found.append(Occupant(runner.gpus, runner.owner, "", "", runner.seat.allocation != ""))
    return found


def assign(slots: list[Slot], occupants: list[Occupant]) -> tuple[list[Occupant | None], list[Occupant]]:
    """Return the occupant of each slot, and those without a slot."""
    taken: list[Occupant | None] = [None] * len(slots)
    left = list(occupants)
    for closeness in (3, 2, 1):
        for at, slot in enumerate(slots):
            fitting = (o for o in left if taken[at] is None and _closeness(slot, o) == closeness)
            if occupant := next(fitting, None):
                taken[at] = occupant
                left.remove(occupant)
    return taken, left


def _closeness(slot: Slot, occupant: Occupant) -> int:
    if slot.session and slot.session == occupant.session:
        return 3
    if slot.gpus != occupant.gpus or (slot.owner and slot.owner.is_stranger_to(occupant.owner)):
        return 0
    return 2 if slot.job == occupant.job else 1


def updated(
    slots: list[Slot],
    occupants: list[Occupant],
    jobs: Collection[str],
    evacuated_unix_s: Mapping[int, float],
    now_unix_s: float,
) -> list[Slot]:
    """Return a node's slots, given its processes.

    Args:
        jobs: those that may still be running.
        evacuated_unix_s: GPU -> when a run last moved a rank off just that device.
    """
    taken, others = assign(slots, occupants)
    kept = []
    for slot, occupant in zip(slots, taken, strict=True):
        own_spare = occupant and not occupant.job and occupant.session == slot.session
        if slot.job and slot.job not in jobs and not own_spare:
            others += [occupant] if occupant else []
        elif occupant:
            lasted = occupant.job or now_unix_s - slot.tried_unix_s >= LASTED_S
            kept.append(replace(slot, tries=0) if lasted else slot)
        elif not any(evacuated_unix_s.get(gpu, 0.0) > slot.since_unix_s for gpu in slot.gpus):
            kept.append(slot)
    new = [
        Slot(gpus=o.gpus, owner=o.owner, job=o.job, since_unix_s=now_unix_s)
        for o in others
        if not o.managed and (not o.job or o.job in jobs)
    ]
    # Whoever parks a spare says anew how its GPUs are to be used.
    given = {gpu for slot in new if not slot.job for gpu in slot.gpus}
    occupied = [slot.gpus for slot, occupant in zip(slots, taken, strict=True) if occupant]
    return [slot for slot in kept if given.isdisjoint(slot.gpus) or slot.gpus in occupied] + new


def why_vacant(
    slot: Slot,
    occupants: list[Occupant],
    live: Collection[str],
    processes: Mapping[int, float | None],
    now_unix_s: float,
) -> str:
    """Return why no spare may be parked in a vacant slot now, or "".

    `processes` has the driver's count for each GPU of the node; None: unknown.
    """
    if slot.job and slot.job not in live:
        return f"{slot.job} may have ended"
    for gpu in slot.gpus:
        if (count := processes.get(gpu, 0)) is None:
            return f"it is unknown who uses GPU {gpu}"
        if count or any(gpu in occupant.gpus for occupant in occupants):
            return f"GPU {gpu} is in use"
    if slot.tries and now_unix_s < slot.tried_unix_s + backoff_s(slot.tries, _BACK_OFF_S, math.inf):
        return f"backing off after {plural(slot.tries, 'attempt')}"
    return ""


def to_end(
    status: NodeStatus,
    slots: list[Slot],
    jobs: Collection[str],
    abandoned: Collection[str],
    processes: Mapping[int, float | None],
) -> Iterator[tuple[SpareStatus, str]]:
    """Yield the spares to end, each with the reason. One that works is ended only if the pool parked it.

    `abandoned` has the sessions that a run chose, and to which it surely gave no rank.
    """
    own = {slot.session: slot for slot in slots}
    used = {gpu for occupant in occupants_of(status) if occupant.job for gpu in occupant.gpus}
    used |= {gpu for gpu, count in processes.items() if count and count > 1}
    for spare in status.spares:
        seat, slot = spare.seat, own.get(spare.session)
        if spare.following or not spare.connected or (seat.allocation and not seat.slot_of):
            continue
        if spare.state == "spent" or (spare.state != "parked" and spare.session in abandoned):
            yield spare, f"a run has left it {spare.state}"
        elif slot and spare.state == "parked":
            if slot.job and slot.job not in jobs:
                yield spare, f"{slot.job} has ended, and its GPUs are its user's again"
            elif used.intersection(spare.gpus):
                yield spare, "another process uses its GPU"


def why_not_idle(status: NodeStatus, processes: Mapping[int, float | None]) -> str:
    """Return what a node's acceptance test must wait for, or "". The test itself ends spares."""
    if not status.complete:
        return "processes may still reconnect to its agent"
    for rank in status.ranks:
        if rank.state in (*ACTIVE_STATES, "frozen"):
            return f"a former process of rank {rank.rank} of {rank.job} has not ended"
    for runner in status.runners:
        if runner.state == "running" and not runner.gone:
            return f"a former process of rank {runner.rank} of {runner.job} has not ended"
    for spare in status.spares:
        if spare.following or spare.state not in ("parked", "spent"):
            return f"spare {spare.session} is {spare.state}"
    for gpu, count in processes.items():
        if count and count > sum(gpu in spare.gpus for spare in status.spares):
            return f"GPU {gpu} is in use"
    return ""
