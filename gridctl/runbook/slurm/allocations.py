"""What happens to Slurm jobs that lose a node, as observed with Slurm 22.05 (docs/deploy/slurm.md). Pure."""

import shlex
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from gridagent.common import squeue
from gridagent.wire.preemption import POOL_JOB
from gridctl.model.cluster.scheduler import SLURM, Allocation, Workload
from gridctl.model.cluster.slurm import SlurmJob
from gridctl.model.fleet import Node
from gridctl.runbook.swap.launchers import must_stay_up

#: Name prefix of our one-node jobs, followed by the node's name.
POOL = POOL_JOB
#: States of a job that somebody has ended, and of one that has failed.
_ON_PURPOSE = {
    "CANCELLED": "was cancelled",
    "TIMEOUT": "has reached its time limit",
    "DEADLINE": "has reached its deadline",
    "PREEMPTED": "was preempted",
}
_FAILED = ("FAILED", "NODE_FAIL", "BOOT_FAIL", "OUT_OF_MEMORY")
_REQUEUED = ("PENDING", "REQUEUED", "REQUEUE_HOLD", "REQUEUE_FED", "SPECIAL_EXIT", "RESV_DEL_HOLD")
_LIVE_STATES = ("training", "standing", "frozen")


def allocations_in(nodes: Iterable[Node], user_id: int | None = None) -> set[str]:
    """Return the Slurm jobs in which our ranks or spares run or have run.

    A process names its job itself. With `user_id`, the word of no other guest counts.
    """
    statuses = [node.status for node in nodes if node.status]
    return {
        p.seat.allocation
        for status in statuses
        for group in (status.ranks, status.spares)
        for p in group
        if not (p.owner and p.owner.guest) or user_id in (None, p.owner.uid)
    }


def in_use(node: Node | None, job: SlurmJob) -> str:
    """Return what of this allocation is or may be running on the node; "" if its agent knows of nothing."""
    if node is None or not (node.reachable and node.status and node.status.complete):
        return "no agent reports what is running there"
    for rank in node.status.ranks:
        if rank.state in _LIVE_STATES and rank.seat.allocation == str(job.id):
            return f"rank {rank.rank} of {rank.job} is {rank.state} there"
    for spare in node.status.spares:
        if spare.state not in ("parked", "spent") and spare.seat.allocation == str(job.id):
            return f"a spare is {spare.state} there"
    supervised = any(task.seat.allocation == str(job.id) for task in node.status.supervisors)
    return must_stay_up(node.status) if supervised else ""


def why_node_needed(job: SlurmJob, name: str) -> str:
    """Return why the job cannot lose that node whatever its flags, or ""."""
    if job.nodes == [name]:
        return "it has no other node"
    return "its batch script runs there" if job.batch_host == name else ""


def workload(job: SlurmJob) -> Workload:
    """Return a live job in the terms that the schedulers share."""
    return Workload(
        scheduler=SLURM,
        id=str(job.id),
        title=f"job {job.id}",
        nodes=job.nodes,
        priority=job.priority or 0,
        end_unix_s=job.end_unix_s,
        pool=job.name.startswith(POOL) and job.nodes == [job.name.removeprefix(POOL)],
        needs={name: why for name in job.nodes if (why := why_node_needed(job, name))},
    )


def allocation(
    number: str,
    row: squeue.QueuedJob | None,
    before: Allocation | None,
    graces_s: Mapping[str, float],
    preemptions_max: int = 0,
) -> Allocation:
    """Return a job, which Slurm may have forgotten, in the terms that the schedulers share."""
    if row is None:
        gone = before or Allocation(scheduler=SLURM, id=number)
        return gone if gone.state == "ended" else replace(gone, state="ended", why="has ended")
    found = Allocation(
        scheduler=SLURM,
        id=number,
        requeues=row.requeues,
        may_requeue=row.may_requeue,
        start_unix_s=row.start_unix_s,
        end_unix_s=row.end_unix_s,
        grace_s=before.grace_s if before else graces_s.get(row.partition, 0.0),
        batch_host=row.batch_host,
        preemptions_max=before.preemptions_max if before else preemptions_max,
    )
    ended = replace(found, state="ended", is_certain=True)
    if row.state in _ON_PURPOSE:
        return replace(ended, why=_ON_PURPOSE[row.state], on_purpose=True)
    if row.state in _FAILED or row.state in _REQUEUED:
        return replace(ended, why=f"has ended as {row.state}" if row.state in _FAILED else "was requeued")
    if row.state in ("COMPLETING", "COMPLETED"):  # the first hides any cause
        return replace(ended, why="has ended", is_certain=False)
    if row.preempted_unix_s:
        return replace(ended, state="ending", why="is preempted", on_purpose=True)
    return found


def why_down_kills(script: str) -> str:
    """Return why a job with this script, or its steps, would end if one of its nodes is set DOWN, or "".

    Slurm shows --no-kill only in the script. Options on sbatch's command line are not visible.
    """
    lines = [line.strip() for line in script.replace("\\\n", " ").split("\n")]
    head = next((at for at, line in enumerate(lines) if line and line[0] != "#"), len(lines))
    directives = " ".join(line[7:].partition("#")[0] for line in lines[:head] if line.startswith("#SBATCH"))
    try:
        sruns = [options for line in lines[head:] for options in _sruns(line)]
    except ValueError:
        return "its batch script cannot be parsed"
    if not _no_kill(directives.split()):
        return "no #SBATCH --no-kill found in its script"
    return "" if sruns and all(map(_no_kill, sruns)) else "cannot confirm that every srun has --no-kill"


def _sruns(line: str) -> Iterator[list[str]]:
    """Yield the options of each srun in the line, as far as they are certainly srun's, not its program's."""
    words = shlex.split(line, comments=True) if "srun" in line else []
    for at, word in enumerate(words):
        if "srun" in word:
            rest = [*words[at + 1 :], ""] if word.endswith("srun") else [""]
            yield rest[: next(n for n, arg in enumerate(rest) if not (arg[:1] == "-" or arg.isdecimal()))]


def _no_kill(options: list[str]) -> bool:
    flags = {word for word in options if word.startswith(("-k", "--no-k"))}
    return bool(flags) and flags <= {"-k", "--no-kill"}
