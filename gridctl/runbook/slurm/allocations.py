"""What becomes of Slurm's jobs when a node is taken from them. Pure. As found with 22.05 (docs/slurm.md)."""

import shlex
from collections.abc import Iterable, Iterator

from gridctl.model.fleet import Node
from gridctl.model.slurm import SlurmJob
from gridctl.runbook.swap.launchers import must_stay_up

#: What the names of our one-node jobs begin with; the node's follows.
POOL = "gridctl-spare-"
_LIVES = ("training", "standing", "frozen")


def allocations_in(nodes: Iterable[Node]) -> set[str]:
    """Slurm's jobs in which ranks or spares of ours run, or have."""
    told = [node.status for node in nodes if node.status]
    return {its.seat.allocation for status in told for some in (status.ranks, status.spares) for its in some}


def in_use(node: Node | None, job: SlurmJob) -> str:
    """What of this allocation works on the node, or may; "": nothing that its agent knows of."""
    if node is None or not (node.reachable and node.status and node.status.complete):
        return "no agent tells what works there"
    for rank in node.status.ranks:
        if rank.state in _LIVES and rank.seat.allocation == str(job.id):
            return f"rank {rank.rank} of {rank.job} is {rank.state} there"
    for spare in node.status.spares:
        if spare.state not in ("parked", "spent") and spare.seat.allocation == str(job.id):
            return f"a spare is {spare.state} there"
    supervised = any(its.seat.allocation == str(job.id) for its in node.status.supervisors)
    return must_stay_up(node.status) if supervised else ""


def keeps(job: SlurmJob, name: str) -> str:
    """Why the job cannot be without that node, whatever its flags; "": it can."""
    if job.nodes == [name]:
        return "it has no other node"
    return "its script runs there" if job.batch_host == name else ""


def fears_down(script: str) -> str:
    """Why a job with this script, or its steps, would end when one of its nodes is DOWN; "": no reason.

    Slurm tells --no-kill nowhere else. What was given on sbatch's command line is not seen.
    """
    lines = [line.strip() for line in script.replace("\\\n", " ").split("\n")]
    head = next((at for at, line in enumerate(lines) if line and line[0] != "#"), len(lines))
    directives = " ".join(line[7:].partition("#")[0] for line in lines[:head] if line.startswith("#SBATCH"))
    try:
        sruns = [options for line in lines[head:] for options in _sruns(line)]
    except ValueError:
        return "its script is not understood"
    if not _no_kill(directives.split()):
        return "no #SBATCH --no-kill is seen"
    return "" if sruns and all(map(_no_kill, sruns)) else "not each srun is seen to have --no-kill"


def _sruns(line: str) -> Iterator[list[str]]:
    """The options of each, as far as they are surely its own and not its program's."""
    words = shlex.split(line, comments=True) if "srun" in line else []
    for at, word in enumerate(words):
        if "srun" in word:
            rest = [*words[at + 1 :], ""] if word.endswith("srun") else [""]
            yield rest[: next(n for n, its in enumerate(rest) if not (its[:1] == "-" or its.isdecimal()))]


def _no_kill(options: list[str]) -> bool:
    said = {word for word in options if word.startswith(("-k", "--no-k"))}
    return bool(said) and said <= {"-k", "--no-kill"}
