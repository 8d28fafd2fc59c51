"""When a job is over because its allocation or launcher is, and which ranks must leave before theirs is.

Pure.
"""

from collections.abc import Iterator, Mapping

import msgspec

from gridagent.common.squeue import REQUEUES_MAX_RESUMING
from gridagent.wire import Seat
from gridctl.model.cluster.scheduler import Allocation
from gridctl.model.fleet import ACTIVE_STATES, Job, Node, Rank

#: The other ranks of a job get the same signal within this time.
SETTLE_S = 2.0
#: What a rank is taken to have left after a signal, unless its scheduler says more.
NOTICE_S = 30.0
#: A job that makes a step so long after its allocation's end does not need that.
_OUTLIVED_S = 60.0
#: The pace of a checkpoint that was not measured yet, and of a node's upload to the object store.
_WRITE_BYTES_PER_S, _UPLOAD_BYTES_PER_S = 500e6, 200e6
_AGREEMENT_S = 1.0
#: A job stops at least so long before its time limit, and ranks leave a spare so long before that ends.
_STOP_AHEAD_S, _LEAVE_AHEAD_S = 120.0, 1800.0
#: The shortest notice that the large clouds give.
_SPOT_GRACE_S = 30.0


class End(msgspec.Struct, frozen=True):
    """Why a job is over."""

    why: str
    on_purpose: bool
    has_grace: bool = False  #: its scheduler waits for it still


class Departure(msgspec.Struct, frozen=True):
    """Why ranks must leave a node, and by when on the controller's clock."""

    why: str
    deadline_unix_s: float
    is_signal: bool = False  #: the rank has got a signal, and holds it back


def live(job: Job) -> list[Rank]:
    """Return the ranks that have a process."""
    return [rank for rank in job.ranks if rank.state in ACTIVE_STATES]


def home_of(job: Job) -> Seat | None:
    """Return a seat that names the allocation in which the job was started, if all its ranks agree."""
    seats = {(r.seat.home, r.seat.requeues): r.seat for r in live(job) or job.ranks if r.seat.home}
    homes = {rank.seat.home for rank in job.ranks} - {""}
    return next(iter(seats.values())) if len(seats) == len(homes) == 1 else None


def allocation_of(job: Job, allocations: Mapping[str, Allocation]) -> Allocation | None:
    """Return the job's allocation, if a scheduler has reported it since the job's last start."""
    found = allocations.get(seat.home) if (seat := home_of(job)) else None
    return found if seat and found and found.requeues >= seat.requeues else None


def is_disturbed(job: Job) -> bool:
    """Return whether the job's processes show what the end of its allocation would do to them."""
    return job.state != "training" or any(rank.protection.preemption for rank in job.ranks)


def end_of(
    job: Job, allocations: Mapping[str, Allocation], nodes: Mapping[str, Node], *, was_running: bool
) -> End | None:
    """Return why the job must end. Unless its allocation `was_running`, SLURM_JOB_ID may be a stale one."""
    seat, found = home_of(job), allocation_of(job, allocations)
    if job.state == "finished":
        return None
    if seat is None or found is None:
        return _launcher_end(job, nodes)
    if found.requeues > seat.requeues:
        return End(f"{found.title} was requeued", False)
    if found.state == "running":
        return _launcher_end(job, nodes)
    is_left = all(rank.seat.borrowed for rank in live(job))
    if found.is_certain:
        counts = was_running or is_left or is_disturbed(job)
    else:
        stepped_unix_s = max(rank.t_step_unix_s - nodes[rank.node].skew_s for rank in job.ranks)
        has_outlived = 0 < found.end_unix_s < stepped_unix_s - _OUTLIVED_S
        counts = is_disturbed(job) and (was_running or is_left or found.on_purpose) and not has_outlived
    return End(f"{found.title} {found.why}", found.on_purpose, found.state == "ending") if counts else None


def may_have_lost_launcher(job: Job) -> bool:
    """Return whether only ranks on borrowed spares are left, or will be."""
    own = [rank for rank in job.ranks if not rank.seat.borrowed]
    is_going = all(rank.protection.preemption or rank.state == "lost" for rank in own)
    has_launcher = len({rank.node for rank in own}) > 1 or all(rank.seat.launcher for rank in own)
    in_pods = any(rank.seat.pod for rank in own)
    return bool(own) and is_going and has_launcher and not in_pods and any(r.seat.borrowed for r in live(job))


def _launcher_end(job: Job, nodes: Mapping[str, Node]) -> End | None:
    """A signal to all of a launcher's ranks is its end, unless some of its tasks wait on: then a node's."""
    if not may_have_lost_launcher(job):
        return None
    own = [rank for rank in job.ranks if not rank.seat.borrowed]
    signalled = {rank.node for rank in own if rank.state in ACTIVE_STATES}
    for rank in (rank for rank in own if rank.state not in ACTIVE_STATES):
        status = nodes[rank.node].status
        exits = (e for e in (status.exits if status else ()) if e.session == rank.session)
        if not (rank.protection.preemption or any(e.how == "stopped" and e.signal for e in exits)):
            return None
        signalled.add(rank.node)
    others = (n.status for n in nodes.values() if n.reachable and n.status and n.name not in signalled)
    waits_on = any(task.job == job.name for status in others for task in status.supervisors)
    return None if waits_on else End("its launcher was ended", True)


def takes_checkpoints(job: Job) -> bool:
    """Return whether all its ranks would write one when they are told to stop."""
    savings = [(rank.protection.saving, rank.protection) for rank in live(job)]
    return bool(savings) and all(
        saving and own.stops and (saving.order.schedule.every_steps or own.auto_resume)
        for saving, own in savings
    )


def resumes_by_itself(job: Job) -> bool:
    """Return whether it was started with --auto-resume."""
    return any(rank.protection.auto_resume for rank in job.ranks)


def stopping_s(job: Job) -> float:
    """Estimate the time from a notice until the job's checkpoint is in all its tiers."""
    savings = [(rank.node, saving) for rank in live(job) if (saving := rank.protection.saving)]
    write_s = max((s.write_s or s.size_bytes / _WRITE_BYTES_PER_S for _, s in savings), default=0.0)
    uploads: dict[str, int] = {}
    for node, saving in savings:
        upload_bytes = saving.size_bytes if saving.order.schedule.object_each else 0
        uploads[node] = uploads.get(node, 0) + upload_bytes
    step_s = max(rank.step_s_median for rank in job.ranks)
    return _AGREEMENT_S + step_s + write_s + max(uploads.values(), default=0) / _UPLOAD_BYTES_PER_S


def grace_warning(job: Job, found: Allocation | None) -> str:
    """Return why a preemption would lose steps, or ""."""
    need_s = stopping_s(job) if takes_checkpoints(job) else 0.0
    if not (found and found.grace_s):
        depends_on_bucket = job.checkpointing is not None and job.checkpointing.schedule.object_each == 1
        if not depends_on_bucket or need_s <= _SPOT_GRACE_S:
            return ""
        return (
            f"{job.name} needs about {need_s:.0f} s to end its step and upload a checkpoint, and a rented"
            f" machine may get only {_SPOT_GRACE_S:.0f} s: a preemption loses the steps since the last one"
        )
    if need_s <= found.grace_s:
        return ""
    setting = "terminationGracePeriodSeconds" if found.name else "the partition's GraceTime, or KillWait"
    return (
        f"{job.name} needs about {need_s:.0f} s to end its step and write a checkpoint, and {found.title}"
        " gets"
        f" {found.grace_s:.0f} s after SIGTERM: a preemption loses the steps since the last one. Raise"
        f" {setting}"
    )


def hold_warning(job: Job, found: Allocation | None) -> str:
    """Return why the job would not start again after one of its next preemptions, or ""."""
    if not (found and found.may_requeue and 0 < found.preemptions_max < REQUEUES_MAX_RESUMING):
        return ""
    return (
        f"Slurm will hold {job.name} at its preemption number {found.preemptions_max}, as after so many"
        f" failed launches. Raise MaxBatchRequeue in slurm.conf, or then run `scontrol release {found.id}`"
    )


def stops_at_unix_s(job: Job, found: Allocation) -> float:
    """Return when a job should stop for its time limit, which it has."""
    limit_s = found.end_unix_s - found.start_unix_s
    return found.end_unix_s - min(limit_s / 2, max(_STOP_AHEAD_S, 4 * stopping_s(job)))


def ends_before(spare: Allocation, job: Allocation | None) -> bool:
    """Return whether the allocation of a spare has a time limit before that of the job."""
    return bool(spare.end_unix_s) and not (job and 0 < job.end_unix_s <= spare.end_unix_s)


def departure_from(found: Allocation, now_unix_s: float) -> Departure | None:
    """Return the notice of an allocation of spares that is about to end."""
    if found.state != "running":
        return Departure(f"{found.title} {found.why}", max(found.end_unix_s, 1.0))
    ahead_s = min(_LEAVE_AHEAD_S, (found.end_unix_s - found.start_unix_s) / 2)
    is_near = bool(found.end_unix_s) and now_unix_s > found.end_unix_s - ahead_s
    return Departure(f"{found.title} is near its time limit", found.end_unix_s) if is_near else None


def departures(
    job: Job, allocations: Mapping[str, Allocation], nodes: Mapping[str, Node], now_unix_s: float
) -> Iterator[tuple[Rank, Departure]]:
    """Yield the ranks whose own process, or whose spare's allocation, will end before the job."""
    home = allocation_of(job, allocations)
    for rank in live(job):
        notice, lent = rank.protection.preemption, allocations.get(rank.seat.allocation)
        if rank.seat.borrowed and lent and lent != home:
            is_first = lent.state != "running" or ends_before(lent, home)
            if is_first and (found := departure_from(lent, now_unix_s)):
                yield rank, found
        if notice and not notice.stopping:
            t_unix_s = notice.t_unix_s - nodes[rank.node].skew_s
            left_s = home.grace_s if home and rank.seat.pod else NOTICE_S
            if now_unix_s - t_unix_s >= SETTLE_S:
                yield (
                    rank,
                    Departure(f"rank {rank.rank} of {job.name}: {notice.why}", t_unix_s + left_s, True),
                )
