"""The `Surroundings` of a job's process: seal them there, and start a spare in them elsewhere."""

import os
import re
import resource
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from gridagent.common.local.environment import JOB_VARIABLES, LENT_BY, LENT_TO, initial_environment
from gridagent.inject.hook import HOOK
from gridagent.node.checkpoint.keys import wrap
from gridagent.node.users.names import own_uid
from gridagent.runner import hook
from gridagent.wire.loans import Seal, Surroundings, purpose_of

#: The pool's job says which devices the spare has, and where it runs.
_OF_THE_POOL = re.compile(
    r"\w+_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|GPU_DEVICE_ORDINAL|CUDA_MPS_\w+|HOSTNAME"
    r"|SLURM_JOB_?ID|SLURM_SHARDS_ON_NODE|SLURMD_NODENAME|SLURM_(JOB|STEP)_GPUS"
)
#: A spare gets these with its rank, or from its own node.
_OF_THE_RANK = re.compile(r"GRIDAGENT_\w+|RANK|WORLD_SIZE|LOCAL_RANK|PMIX?_\w+|TORCHELASTIC_\w+")
_PLACE = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT")
_LIMITS = sorted({getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")})


def seal(job: str, args: dict[str, Any], wrapper: hook.Wrapper | None, program: str) -> str:
    """Handle the command `seal`. With a `wrapper` and the ranks' `program`, that wrapper starts the spare."""
    umask = re.search(
        r"^Umask:\s*([0-7]+)", Path("/proc/self/status").read_text(errors="replace"), re.MULTILINE
    )
    variables = initial_environment() or dict(os.environ)
    cwd = variables.get("PWD", "/")
    command: list[str] = []
    if wrapper and program:
        kept = {k: v for k, v in variables.items() if not hook.WRAPPER_VARIABLES.fullmatch(k)}
        kept |= {name: os.environ[name] for name in _PLACE if name in os.environ}
        command, variables = hook.spare_line(wrapper.argv, kept | wrapper.variables, wrapper, program, [])
        cwd = wrapper.cwd
    own = Surroundings(
        python=sys.executable,
        wrapper=command,
        cwd=os.fsencode(cwd),
        environment={os.fsencode(name): os.fsencode(value) for name, value in variables.items()},
        limits={number: resource.getrlimit(number) for number in _LIMITS},
        umask=int(umask[1], 8) if umask else 0o022,
    )
    return wrap(msgspec.convert(args, Seal).offer, msgspec.msgpack.encode(own), purpose_of(job, own_uid()))


def describe_pool() -> dict[str, Any]:
    """Handle the command `pool`."""
    limits_max = {str(number): resource.getrlimit(number)[1] for number in _LIMITS}
    return {"variables": of_the_pool(os.environ), "limits_max": limits_max}


def of_the_pool(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a process of the pool passes on to the spares that run on its GPU."""
    return {name: value for name, value in environ.items() if _OF_THE_POOL.fullmatch(name)}


def for_a_spare(
    job: Surroundings, pool: Mapping[str, str], lent_by: str, lent_to: str, park: Sequence[str] = ()
) -> dict[bytes, bytes]:
    """Return a spare's environment. Nothing else of the pool's, or of the agent's, is in it.

    `park` are the arguments of `gridagent` that park it, for a wrapper.
    """
    own = {**of_the_pool(pool), LENT_BY: lent_by, LENT_TO: lent_to}
    if encoded := job.environment.get(HOOK.encode()):
        settings = hook.read_settings({HOOK: os.fsdecode(encoded)})
        if job.wrapper:
            settings = msgspec.structs.replace(settings, park=list(park))
            own = {**settings.place, **own}
        own[HOOK] = settings.to_text()
    kept = {
        name: value
        for name, value in job.environment.items()
        if (text := os.fsdecode(name)) not in JOB_VARIABLES
        if not (_OF_THE_POOL.fullmatch(text) or _OF_THE_RANK.fullmatch(text))
    }
    return kept | {os.fsencode(name): os.fsencode(value) for name, value in own.items()}
