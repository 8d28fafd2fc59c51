"""Run the few Slurm commands of a requeue for a task whose container lacks them, with that task's rights."""

import asyncio
import functools
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from gridagent.common import squeue
from gridagent.node.users.rights import child_environment, child_options
from gridagent.runner.placement.requeue import run_here
from gridagent.wire import Owner

#: Of their own, so that a slow Slurm, or a user who keeps asking, holds up nothing else of the agent's.
_THREADS = ThreadPoolExecutor(4)
_NAME, _NODES = r"\w[\w.,-]*", r"\w[\w.,\[\]-]*"
#: Others could reach outside the container: scontrol also writes files.
_ALLOWED = re.compile(
    "|".join(
        (
            re.escape(" ".join(squeue.command(["JOB"]))).replace("JOB", "[0-9]+"),
            f"scontrol (show config|show hostnames {_NODES}|-o show (job|partition) {_NAME}|requeue [0-9]+)",
            f"scontrol update JobId=[0-9]+ ExcNodeList={_NODES}",
            f"sinfo --noheader --Node --partition={_NAME} --format=%N",
        )
    ),
    re.ASCII,
)


def is_allowed(words: Any) -> bool:
    """Return whether this is a command of `runner/placement/requeue.py`."""
    are_words = isinstance(words, list) and all(isinstance(word, str) and " " not in word for word in words)
    return are_words and bool(_ALLOWED.fullmatch(" ".join(words)))


async def run_for(owner: Owner, args: dict[str, Any]) -> tuple[int, str]:
    """Answer the request `slurm`: return the status, and the output or else the error."""
    if not is_allowed(words := args.get("words", [])):
        return 1, "the agent runs only the commands of a requeue"
    run = functools.partial(run_here, words, child_environment(owner), cwd="/", **child_options(owner))
    return await asyncio.get_running_loop().run_in_executor(_THREADS, run)
