"""Say which flag a container lacks, whether gridagent runs inside it or has started it."""

import contextlib
import os
import re
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from gridagent.common.notice import print_notice
from gridagent.common.script import is_python
from gridagent.inject.hook import HOOK
from gridagent.node.exits import process
from gridagent.runner.hook import SITE, lent_folders
from gridagent.runner.tree import Tree

_POLL_S_MIN = 0.1
_WATCH_S = 3600.0
_SLURM_STEP = re.compile(r"slurm.*/step_[0-9]+(/|$)", re.MULTILINE)


class Runtime(NamedTuple):
    """A container runtime, and the advice to print when one of its containers lacks something."""

    marker: str  #: a file in the root folder of its containers
    mount: str
    keep_variables: str
    share_network: str


_PODMAN = ("--volume {0}:{0}", "add --env-host", "add --network=host")
_RUNTIMES = (
    Runtime(
        ".singularity.d",
        "--bind {0}",
        "omit --cleanenv, and write --contain --ipc --pid for --containall",
        "omit --net",
    ),
    Runtime(
        ".lock",
        "--container-mounts={0}:{0}",
        "start it with srun --container-image",
        "omit --container-unshare",
    ),
    Runtime("run/.containerenv", *_PODMAN),
)
#: For any other runtime. Docker's marker is not used, because a whole node may be a Docker container.
_OTHER = Runtime("", "--volume {0}:{0}", "run gridctl inside the container", "add --network=host")


def runtime_at(root: str) -> Runtime | None:
    """Return the runtime of the container whose root folder is `root`; None if there is no known marker."""
    return next((known for known in _RUNTIMES if os.path.exists(os.path.join(root, known.marker))), None)


def why_not_mounted(home: Path) -> str:
    """Return what to do if this process's container lacks the agent's home; else ""."""
    if "KUBERNETES_SERVICE_HOST" in os.environ or not (runtime := runtime_at("/")):
        return ""
    try:
        is_there = bool(os.listdir(home))  # an image may have the empty mount point
    except OSError as error:
        is_there = isinstance(error, PermissionError)
    return "" if is_there else f"this container lacks the agent's home: add {runtime.mount.format(home)}"


def why_place_is_lost(environ: Mapping[str, str]) -> str:
    """Return what to do if this is a task of srun whose container has dropped Slurm's variables; else ""."""
    if "SLURM_JOB_ID" in environ or not (runtime := runtime_at("/")):
        return ""
    with contextlib.suppress(OSError):
        if _SLURM_STEP.search(Path("/proc/self/cgroup").read_text(errors="replace")):
            return (
                "srun has started this process, but its container has dropped Slurm's variables, so it cannot"
                f" know its rank: {runtime.keep_variables}"
            )
    return ""


def what_is_lacking(pid: int, folders: Sequence[Path]) -> Iterator[str]:
    """Yield each thing that a Python in a container lacks to reach gridagent, with the remedy.

    `folders` are those that must be mounted. Raises `OSError`.
    """
    root = f"/proc/{pid}/root"
    runtime = runtime_at(root) or _OTHER
    variables = process.variables(pid)
    if HOOK not in variables:
        yield f"the rank's variables ({runtime.keep_variables})"
    elif str(SITE) not in variables.get("PYTHONPATH", ""):
        yield f"{SITE} on PYTHONPATH, which the image sets (add it in front, with --env)"
    if os.readlink(f"/proc/{pid}/ns/net") != os.readlink("/proc/self/ns/net"):
        yield f"the node's network ({runtime.share_network})"
    for folder in folders:
        if not os.path.lexists(f"{root}{folder}"):
            yield f"{folder} (add {runtime.mount.format(folder)})"


def watch_for_container(tree: Tree, agent_folder: Path) -> None:
    """Start a thread that finds a wrapper's first Python in a container, and prints what it lacks."""
    folders = [agent_folder.absolute(), *map(Path, lent_folders())]

    def is_checked(pid: int) -> bool:
        with contextlib.suppress(OSError):
            if not is_python(process.executable(pid)) or os.path.samefile(f"/proc/{pid}/root", "/"):
                return False
            lacking = "; and ".join(what_is_lacking(pid, folders))
            if not process.variables(pid):  # it is just starting or ending
                return False
            if lacking:
                print_notice(f"ranks cannot move live, since the container lacks {lacking}")
            return True
        return False

    def watch() -> None:
        began_s = time.monotonic()
        while (waited_s := time.monotonic() - began_s) < _WATCH_S and (members := tree.processes()):
            if any(is_checked(member.pid) for member in members):
                return
            time.sleep(max(_POLL_S_MIN, waited_s / 20))  # an image may have to be fetched first

    if os.environ.get("LOCAL_RANK", "0") == "0":
        threading.Thread(target=watch, name="gridagent-container", daemon=True).start()
