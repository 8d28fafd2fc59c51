"""The variables and arguments that tell a command which rank it is, and where its job meets. Pure."""

import re
from collections.abc import Mapping, Sequence

from gridagent.local.environment import ATTEMPT, ranks_per_node
from gridagent.wire.runner import SKIP_STEPS, Rendezvous

_RANK = ("ROLE_RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
_LOCAL_RANK = ("SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")
_NODE_RANK = ("GROUP_RANK", "NODE_RANK", "CROSS_RANK", "SLURM_NODEID")
_LOCAL_RANK_ARGUMENT = re.compile(r"(--local[-_]rank=)[0-9]+")


def rank_variables(environ: Mapping[str, str], rank: int, local_rank: int) -> dict[str, str]:
    """Return what changes if a process started with `environ` becomes `rank`. `local_rank` -1: any."""
    before, per_node = int(environ["RANK"]), local_world_size(environ)
    local_rank = rank % per_node if local_rank < 0 else local_rank
    changes = {"RANK": rank, "LOCAL_RANK": local_rank}
    # Under srun with torchrun inside, Slurm's numbers count launchers: they follow only if they agreed.
    changes |= {name: rank for name in _RANK if environ.get(name) == environ["RANK"]}
    changes |= {
        name: local_rank for name in _LOCAL_RANK if environ.get(name) == environ.get("LOCAL_RANK", "")
    }
    if rank != before:
        changes |= {name: rank // per_node for name in _NODE_RANK if name in environ}
    return {name: str(value) for name, value in changes.items()}


def local_world_size(environ: Mapping[str, str]) -> int:
    """Return how many ranks a node has, by any launcher's variables."""
    counts = (
        environ.get(name, "") for name in ("LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS")
    )
    by_launcher = next((int(count) for count in counts if count.isdecimal()), 0)
    return by_launcher or ranks_per_node(environ, int(environ["WORLD_SIZE"]))


def rendezvous_variables(environ: Mapping[str, str], rendezvous: Rendezvous, attempt: int) -> dict[str, str]:
    """Return the variables of a new store that rank 0 hosts: torchrun's has the last attempt's keys."""
    changes = {"MASTER_ADDR": rendezvous.host, "MASTER_PORT": str(rendezvous.port), ATTEMPT: str(attempt)}
    if "TORCHELASTIC_RUN_ID" in environ:
        changes |= {"TORCHELASTIC_USE_AGENT_STORE": "False", "TORCHELASTIC_RESTART_COUNT": str(attempt)}
    return changes


def is_read_late(name: str) -> bool:
    """Return whether a variable is read only once the script runs, and by no import."""
    late = ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_RESTART_COUNT")
    return name in (*late, ATTEMPT, SKIP_STEPS, "GRIDAGENT_RESUME")


def with_local_rank(argv: Sequence[str], local_rank: str) -> list[str]:
    """Return the command line with this `--local_rank=N`, if its launcher passed one."""
    return [
        found[1] + local_rank if (found := _LOCAL_RANK_ARGUMENT.fullmatch(word)) else word for word in argv
    ]
