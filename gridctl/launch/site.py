"""Find out whether a site's agent serves this node, so that the job joins its fleet."""

import hashlib
import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from typing import NoReturn

from gridagent.common.home import DEFAULT_HOME, Home
from gridagent.errors import AgentError
from gridagent.inject.constants import WATCHES_LOOP
from gridagent.wire.levels import LEVEL, LEVELS
from gridctl.launch.gathering import Launch
from gridctl.launch.notices import NOTIFY_IGNORED, say

#: By then the agent listens in the folder that the kubelet has just made for this pod's Job.
_NEW_FOLDER_S = 5.0


def _root() -> str:
    return os.environ.get("GRIDAGENT_HOME", DEFAULT_HOME)


def _is_listening() -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(2.0)
        try:
            probe.connect(str(Home(_root()).socket))
        except OSError:
            return False
    return True


def has_agent() -> bool:
    """Return whether an agent runs here that this user's ranks can use."""
    if not _is_listening():
        return False
    from gridagent.node.users.guest_home import home_of_caller

    try:
        home_of_caller(_root()).config()
    except (AgentError, OSError):
        return False
    return True


def has_pod_mount() -> bool:
    """Return whether this pod mounts the socket of its node's agent."""
    if not os.path.isdir(Home(_root()).pods):
        return False
    until_s = time.monotonic() + _NEW_FOLDER_S
    while not _is_listening() and time.monotonic() < until_s:
        time.sleep(0.1)
    return _is_listening()


def _pod_job(launch: Launch, environ: Mapping[str, str]) -> str:
    """Return a name that only the same line in a Job of the same name gets: checkpoints are found by it."""
    first_pod = launch.master_addr or environ.get("MASTER_ADDR", "")  # JOB-0.SERVICE
    this_job_only = environ.get("POD_JOB_UID", "") if launch.wish.is_fresh else ""
    parts = (environ.get("POD_NAMESPACE"), first_pod, this_job_only, launch.script.digest, launch.world_size)
    return f"{launch.wish.name or launch.script.name}-{hashlib.sha256(ascii(parts).encode()).hexdigest()[:6]}"


def become_pod_launcher(launch: Launch, runner_options: Sequence[str]) -> NoReturn:
    """Go on as `gridagent pod`, which is how a pod's ranks join a site's fleet."""
    place, script = launch.place, launch.script
    job = launch.wish.continues or _pod_job(launch, os.environ)
    say(f"job {job} joins the site's fleet, and is protected as far as the site's policy allows")
    if launch.notify:
        say(NOTIFY_IGNORED)
    sizes = [f"--pods={place.total}", f"--spares={place.spares}", f"--ranks-per-pod={launch.ranks_per_node}"]
    words = ["-P", "-m", "gridagent", "pod", f"--job={job}", *sizes, *runner_options, "--", *script.command]
    if launch.master_addr:
        os.environ["MASTER_ADDR"] = launch.master_addr
    if launch.master_port:
        os.environ["MASTER_PORT"] = str(launch.master_port)
    if launch.protect in LEVELS:
        os.environ[LEVEL] = launch.protect
    if launch.watches_loop:
        os.environ[WATCHES_LOOP] = "1"
    sys.stderr.flush()
    os.execv(script.python, [script.python, *words])
