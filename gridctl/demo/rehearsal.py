"""`gridctl rehearse --local`: divide this machine's GPUs among the nodes of a temporary fleet."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from gridagent.wire.rehearsal import Program
from gridctl.client.api import Client, is_listening
from gridctl.common.job_folder import DEFAULT_FOLDER
from gridctl.demo import cleanups
from gridctl.demo.errors import DemoError
from gridctl.demo.fleet import FLEET, NODES, POLL_S, READY_S, address
from gridctl.errors import Refused, UsageError
from gridctl.launch import jobs, parts, settings
from gridctl.launch.address import LOOPBACK
from gridctl.launch.election import Election
from gridctl.launch.notices import LaunchFailed
from gridctl.launch.ports import Ports
from gridctl.launch.processes import ending_new_descendants
from gridctl.launch.records import JobRecord
from gridctl.launch.scratch import Scratch
from gridctl.runbook.rehearsal import memory_in_use


class Gpu(NamedTuple):
    """A GPU of this machine."""

    name: str  #: in CUDA_VISIBLE_DEVICES
    model: str
    used_bytes: int
    total_bytes: int


def require_script(words: Sequence[str]) -> None:
    """Raise `UsageError` if Python's arguments name a script that does not exist."""
    if words and words[0] != "-m" and not os.path.exists(words[0]):
        raise UsageError(f"{words[0]} does not exist: give the script's path from this folder")


def find_gpus() -> list[Gpu]:
    """Return the GPUs that torch sees. Raises `DemoError`."""
    argv = [sys.executable, "-P", "-m", "gridagent.train.rehearsal.gpus"]
    try:
        done = subprocess.run(argv, capture_output=True, text=True, timeout=READY_S, check=False)
    except subprocess.TimeoutExpired as error:
        raise DemoError(f"torch did not list the GPUs within {READY_S:.0f} s: check the driver") from error
    if done.returncode:
        why = done.stderr.strip().rpartition("\n")[2]
        raise DemoError(f"cannot list the GPUs ({why}): run gridctl in the environment that trains")
    found, visible = json.loads(done.stdout.splitlines()[-1]), os.environ.get("CUDA_VISIBLE_DEVICES")
    return [Gpu(visible.split(",")[n].strip() if visible else str(n), *gpu) for n, gpu in enumerate(found)]


def divide(gpus: Sequence[Gpu]) -> dict[str, list[Gpu]]:
    """Return node -> its GPUs; the last node is the spare. Raises `Refused`."""
    for gpu in gpus:
        if memory_in_use(gpu.used_bytes, gpu.total_bytes):
            text = f"GPU {gpu.name} is not idle: {gpu.used_bytes / 1e9:.1f} GB are in use"
            raise Refused("not-idle", f"{text}. Name idle ones in CUDA_VISIBLE_DEVICES")
    if len(gpus) == 1:
        text = "one GPU is too few: NCCL needs one for each of two ranks"
        raise Refused("not-possible", f'{text}. With CUDA_VISIBLE_DEVICES="" the rehearsal uses the CPU')
    if len(gpus) == 2:  # a spare and the rank that it replaces are never in the same group
        gpus = [*gpus, gpus[1]]
    names = NODES[: len(gpus) or None]
    each = len(gpus) // len(names)
    return {name: list(gpus[at * each : (at + 1) * each]) for at, name in enumerate(names)}


@contextlib.contextmanager
def local_controller(nodes: Mapping[str, Sequence[Gpu]], program: Program) -> Iterator[Client]:
    """Start agents and a controller that allow `program`, and remove them afterwards. Raises `DemoError`."""
    with cleanups() as stack:
        try:
            controller = _assemble(stack, nodes, program)
        except (OSError, LaunchFailed) as error:
            raise DemoError(f"cannot start a temporary fleet: {error}") from error
        yield stack.enter_context(Client(controller.home))


def _assemble(
    stack: contextlib.ExitStack, nodes: Mapping[str, Sequence[Gpu]], program: Program
) -> parts.Controller:
    """Start the parts of `gridctl launch`, but for the runners: the rehearsal starts its own ranks."""
    scratches = [_scratch(stack) for _ in nodes]
    stack.enter_context(ending_new_descendants())
    top = scratches[0].disk / DEFAULT_FOLDER
    jobs.prepare_folder(top)
    (top / "policy.toml").write_text("auto = false\n", encoding="utf-8")  # the rehearsal gives the orders
    job = jobs.create(top, JobRecord(base=FLEET))
    jobs.prepare_keys(job)
    agents = {}
    for (name, gpus), scratch in zip(nodes.items(), scratches, strict=True):
        # These nodes run as the user, who has typed the command.
        keys = {"sources": [], "rehearsal_folders": ["/"], "env_allow": list(program.env), "gpus": len(gpus)}
        keys |= {"gpu_model": gpus[0].model, "driver": _driver()} if gpus else {}
        keys |= {"snapshot_memory": str(scratch.disk)}  # a container's /dev/shm may not hold all nodes'
        agents[name] = parts.Agent(
            job, scratch, name, address(name), keys, Ports(environ=_environ(scratch, gpus))
        )
        stack.callback(agents[name].stop)
        agents[name].keep_running()
    for name, agent in agents.items():
        _wait_for(agent, f"the agent of {name}", (agent.home / "url").exists)
    settings.write_fleet(job, {name: agent.url for name, agent in agents.items()}, asks_slurm=False)
    election = Election(job, start=1, node=NODES[0], turn=0)
    election.observe(job.newest_term(), stands=True)
    environ = {**os.environ, "GRIDCTL_DEMO": str(scratches[0].disk)}  # for its copies of the script's folder
    controller = parts.Controller(job, scratches[0], election.term, LOOPBACK, Ports(environ=environ))
    stack.callback(controller.stop)
    _wait_for(controller, "the controller", lambda: is_listening(controller.home))
    return controller


def _scratch(stack: contextlib.ExitStack) -> Scratch:
    scratch = Scratch()
    stack.callback(scratch.remove)
    return scratch


def _environ(scratch: Scratch, gpus: Sequence[Gpu]) -> dict[str, str]:
    """Return an agent's variables, with which the script leaves nothing outside the scratch folder."""
    own = {"TMPDIR": str(scratch.disk), "PYTHONDONTWRITEBYTECODE": "1", "GRIDAGENT_DISCOVER": "0"}
    visible = ",".join(gpu.name for gpu in gpus)
    inherited = {name: value for name, value in os.environ.items() if name != "GRIDAGENT_SOCKET"}
    return {**inherited, **own, "CUDA_VISIBLE_DEVICES": visible}


def _wait_for(part: parts.SupervisedDaemon, name: str, is_ready: Callable[[], bool]) -> None:
    until_s = time.monotonic() + READY_S
    while not is_ready():
        part.keep_running()
        if part.problem:
            raise DemoError(f"{name} does not start: {part.problem}")
        if time.monotonic() > until_s:
            raise DemoError(f"timed out after {READY_S:.0f} s waiting for {name}")
        time.sleep(POLL_S)


def _driver() -> str:
    for module in ("nvidia", "amdgpu"):
        with contextlib.suppress(OSError):
            return Path(f"/sys/module/{module}/version").read_text(encoding="utf-8").strip()
    return ""
