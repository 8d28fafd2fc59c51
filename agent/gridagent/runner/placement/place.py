"""The variables and arguments that tell a command which rank it is, and where its job meets. Pure."""

import re
from collections.abc import Mapping, Sequence

from gridagent.common.local.environment import ATTEMPT, ranks_per_node
from gridagent.wire.runner import ERROR_FILE, SKIP_STEPS, Rendezvous
from gridagent.wire.sizes import FIRST_BATCH

_RANK = ("ROLE_RANK", "SLURM_PROCID", "OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
_LOCAL_RANK = ("SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")
_NODE_RANK = ("GROUP_RANK", "NODE_RANK", "CROSS_RANK", "SLURM_NODEID")
#: Each counts the job's ranks or its nodes, whichever its launcher has started.
_SIZES = (
    *("WORLD_SIZE", "ROLE_WORLD_SIZE", "GROUP_WORLD_SIZE", "CROSS_SIZE", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"),
    *("SLURM_NTASKS", "SLURM_NPROCS", "SLURM_NNODES", "SLURM_JOB_NUM_NODES"),
)
_LOCAL_RANK_ARGUMENT = re.compile(r"(--local[-_]rank=)[0-9]+")


def rank_variables(environ: Mapping[str, str], rank: int, local_rank: int) -> dict[str, str]:
    """Return the variables that change if a process started with `environ` becomes `rank`.

    With a `local_rank` of -1, the local rank is derived from `rank`.
    """
    before = int(environ["RANK"])
    per_node = local_world_size(environ)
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


def size_variables(environ: Mapping[str, str], world_size: int, ranks_per_node: int) -> dict[str, str]:
    """Return the variables that change if the job of a process with `environ` gets `world_size` ranks."""
    before = int(environ["WORLD_SIZE"])
    after = {str(before // ranks_per_node): str(world_size // ranks_per_node), str(before): str(world_size)}
    return {name: after[environ[name]] for name in _SIZES if environ.get(name) in after}


def local_world_size(environ: Mapping[str, str]) -> int:
    """Return how many ranks a node has, by any launcher's variables."""
    counts = (
        environ.get(name, "") for name in ("LOCAL_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "MPI_LOCALNRANKS")
    )
    by_launcher = next((int(count) for count in counts if count.isdecimal()), 0)
    return by_launcher or ranks_per_node(environ, int(environ["WORLD_SIZE"]))


def rendezvous_variables(environ: Mapping[str, str], rendezvous: Rendezvous, attempt: int) -> dict[str, str]:
    """Return the variables that point to a new store, which rank 0 hosts.

    torchrun's own store cannot be reused, because it has the last attempt's keys.
    """
    changes = {"MASTER_ADDR": rendezvous.host, "MASTER_PORT": str(rendezvous.port), ATTEMPT: str(attempt)}
    if "TORCHELASTIC_RUN_ID" in environ:
        changes |= {"TORCHELASTIC_USE_AGENT_STORE": "False", "TORCHELASTIC_RESTART_COUNT": str(attempt)}
    return changes


def is_read_late(name: str) -> bool:
    """Return whether a variable is read only once the script runs, and by no import."""
    late = ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_RESTART_COUNT")
    return name in (*late, ATTEMPT, SKIP_STEPS, FIRST_BATCH, ERROR_FILE, "GRIDAGENT_RESUME")


def is_place(name: str) -> bool:
    """Return whether a variable says which rank of how many a process is."""
    return name in ("RANK", *_RANK, *_NODE_RANK, *_SIZES)


def with_local_rank(argv: Sequence[str], local_rank: str) -> list[str]:
    """Return the command line with this `--local_rank=N`, if its launcher passed one."""
    return [
        found[1] + local_rank if (found := _LOCAL_RANK_ARGUMENT.fullmatch(word)) else word for word in argv
    ]
