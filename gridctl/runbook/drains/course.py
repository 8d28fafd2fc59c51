"""The course of a drain: it begins, may expire, and ends as vacated or lifted."""

from collections.abc import Collection, Iterable, Sequence

import msgspec

from gridctl.model.cluster.drains import Drain
from gridctl.model.cluster.scheduler import KUBERNETES, NOTICE, SchedulerNode
from gridctl.model.fleet import ACTIVE_STATES, Job, Node

#: How long after the deadline a running swap may still finish: an eviction now would undo all the waiting.
GRACE_S = 600.0


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """What is known about one node now."""

    entry: SchedulerNode | None  #: see `draining`
    stale: Collection[str] = ()  #: the schedulers whose reports may be out of date
    occupied: bool | None  #: it holds a rank, or an unfinished run moves one there or away; None: unknown
    moving: bool = False  #: such a run is running
    hosted: Sequence[Job] = ()  #: the jobs whose batch script runs there, which occupies it too


def draining(entries: Iterable[SchedulerNode]) -> SchedulerNode | None:
    """Return the entry under which somebody may be waiting for the node. Another's drain comes first."""
    found = [
        e for e in entries if e.draining and e.only_jobs != [] and (not e.ours or e.scheduler == KUBERNETES)
    ]
    return min(found, key=lambda entry: entry.ours, default=None)


def concerns(entries: Iterable[SchedulerNode], job: str) -> bool:
    """Return whether the job must leave a node with these entries: a notice may be only for others."""
    only = [entry.only_jobs for entry in entries if entry.draining and entry.only_jobs != []]
    return not only or any(jobs is None or job in jobs for jobs in only)


def has_reported(node: Node) -> bool:
    """Return whether the node's status lists all its processes."""
    return bool(node.reachable and node.status and node.status.complete)


def holds_rank(node: Node, job: Job) -> bool:
    """Return whether a rank of the job runs on the node, or may still run there."""
    states = {rank.state for rank in job.ranks}
    if states.isdisjoint(ACTIVE_STATES) and states != {"unknown"}:  # it has ended wherever that can be seen
        return False
    # A drained node is often switched off, and then even its finished ranks show as unknown.
    last = [*(node.status.ranks if node.status else []), *node.missed]
    alive = {rank.session for rank in last if rank.connected and rank.state in ACTIVE_STATES}
    return any(rank.session in alive and rank.state in (*ACTIVE_STATES, "unknown") for rank in job.ranks)


def is_overdue(waited_s: float, deadline_s: float, *, moving: bool) -> bool:
    """Return whether the guard must end."""
    return waited_s >= deadline_s + (GRACE_S if moving else 0.0)


def next_state(drain: Drain | None, now: Situation, now_unix_s: float, deadline_s: float) -> str:
    """Return begun, expired, vacated or lifted if that is due, else ""."""
    entry = now.entry
    if drain is None:
        if entry is None or entry.scheduler in now.stale or (entry.ours and now.moving):
            return ""
        return "begun" if now.occupied else ""
    if now.occupied is False:
        return "vacated"
    stands = entry is not None and entry.ours != bool(drain.incident)
    if not stands and drain.scheduler not in now.stale:
        return "" if now.moving else "lifted"  # a run's incident stays open until it ends
    overdue = is_overdue(now_unix_s - drain.since_unix_s, deadline_s, moving=now.moving)
    return "expired" if overdue and not drain.expired else ""


def title_of(entry: SchedulerNode) -> str:
    """Return the title of the drain's incident."""
    if entry.scheduler == NOTICE:
        return f"ranks must leave {entry.name}: {entry.reason[:200]}"
    by = f" ({entry.reason_by})" if entry.reason_by not in entry.reason else ""
    return f"{entry.name} is being drained in {entry.scheduler}: {entry.reason[:200] or 'no reason'}{by}"


def describe_batch_host(node: str, job: str, *, requeues: bool) -> str:
    """Say why moving the ranks does not free a node, and what does."""
    text = f"the batch script of {job} runs on {node}, so Slurm cannot take the node out of the job"
    if requeues:
        return f"{text}. At a drain's deadline, `auto` has the job write a checkpoint and requeues it"
    return f"{text}, and it drains at job end. With --auto-resume, a checkpoint and a requeue would free it"


def describe(drain: Drain, state: str, deadline_s: float) -> str:
    """Return the history's line for a new state."""
    node, evicts = drain.node, drain.scheduler == KUBERNETES
    if drain.scheduler == NOTICE and state != "expired":
        texts = {"begun": f"ranks are on {node}", "lifted": f"the notice for {node} has ended"}
        return texts.get(state, f"no rank that had notice is left on {node}")
    if state == "begun":
        return f"ranks are on {node}; the deadline for moving them is in {deadline_s:.0f} s"
    if state == "lifted":
        return f"the drain of {node} was lifted: no swap is needed"
    if state == "expired":
        fate = "its pods may now be evicted" if evicts else "it drains at job end"
        move = f"gridctl fix {drain.incident or node}"
        return f"the deadline has passed with ranks on {node}: {fate}. To move them: `{move}`"
    if evicts:
        return f"no rank is left on {node}: its pods may be evicted"
    return f"no rank is left on {node}; if a job still has it, `gridctl slurm shrink {node}` frees it"
