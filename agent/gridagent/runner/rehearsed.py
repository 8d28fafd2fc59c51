"""Start and kill the processes of a rehearsal, and decide which programs this node lets it run."""

import contextlib
import ctypes
import os
import signal
import stat
import subprocess
import sys
from fnmatch import fnmatchcase
from importlib.util import find_spec
from pathlib import Path

from gridagent.common.home import AgentConfig, Home
from gridagent.common.local.environment import JOB_VARIABLES
from gridagent.common.log_lines import without_trace_lines
from gridagent.common.redact import is_secret, redacted_text
from gridagent.common.script import is_python, script_args
from gridagent.errors import Refused
from gridagent.wire.rehearsal import FOLDER_VARIABLE, SETTINGS, Program, Start

_BUILT_IN = ["-m", "gridagent.train.programs.rehearsal_job"]
_TAIL_BYTES = 2000
_TAIL_LINES = 6
_PR_SET_PDEATHSIG = 1


def check_program(program: Program, config: AgentConfig) -> None:
    """Raise `Refused` unless the node can run the program and its agent.toml allows that."""
    if find_spec("torch") is None:
        raise Refused("no-command", f"{sys.executable} lacks torch: run the agent where the jobs train")
    for name in program.env:
        if is_secret(name):
            raise Refused("bad-request", f"{name!a} looks like a secret: set it in the agent's environment")
        if not any(fnmatchcase(name, pattern) for pattern in (*SETTINGS, *config.env_allow)):
            raise Refused("forbidden", f"a rehearsal may not set {name!a}: add it to env_allow in agent.toml")
    if not program.argv:
        return
    python = program.argv[0]
    words = script_args(program.argv)
    if not (words and is_python(python)) or "\0" in "".join([*program.argv, program.cwd]):
        raise Refused("bad-request", "the command must be `python SCRIPT ...` or `python -m MODULE ...`")
    script = _script_file(words, Path(program.cwd))
    folders = [Path(folder).resolve() for folder in config.rehearsal_folders]
    if not any(map(script.is_relative_to, folders)):
        raise Refused(
            "forbidden",
            f'a rehearsal may not run {words[words[0] == "-m"]} here: add "{script.parent}" to'
            " rehearsal_folders in agent.toml and restart the agent, or rehearse the built-in job",
        )
    if missing := [path for path in (program.cwd, script) if not os.path.exists(path)]:
        raise Refused("no-command", f"{missing[0]} does not exist: every node needs it at that path")
    if "/" in python and Path(program.cwd, python).parent.resolve() != Path(sys.executable).parent.resolve():
        raise Refused("no-command", f"a rehearsal runs in the agent's Python, {sys.executable}, not {python}")
    if os.geteuid() == 0 and Path("/") not in folders:
        named = script if words[0] == "-m" else Path(program.cwd, words[0])
        searched = [Path(program.cwd)] if program.auto or words[0] == "-m" else []
        if path := _open_to_users({script.parent, named.parent, *searched}, script):
            raise Refused(
                "forbidden",
                f"a rehearsal runs as root here, and other users can change {path}: copy the code to a folder"
                " that only root can write, and start the rehearsal from there",
            )


def _open_to_users(folders: set[Path], script: Path) -> Path | None:
    """Return a path through which a user could change the script, or a module in one of these folders."""
    trusted = (0, Path(__file__).stat().st_uid)  # these users can change the agent anyway
    folders = folders | {folder.resolve() for folder in folders}
    code = {
        path for folder in folders for pattern in ("*.py", "*/__init__.py") for path in folder.glob(pattern)
    }
    direct = {script, *folders, *filter(Path.exists, code)}
    for path in sorted(direct.union(*(path.parents for path in direct))):
        found = path.stat()
        shared = found.st_mode & stat.S_IWOTH
        if found.st_gid != 0:  # root's group is trusted
            shared |= found.st_mode & stat.S_IWGRP
        only_adds = found.st_mode & stat.S_ISVTX and path not in direct
        if {found.st_uid, path.lstat().st_uid}.difference(trusted) or (shared and not only_adds):
            return path
    return None


def _script_file(words: list[str], cwd: Path) -> Path:
    """Return the file that would run; "/" for an installed module, which may be anywhere."""
    if words[0] != "-m":
        return Path(os.path.realpath(cwd / words[0]))
    stem = cwd.joinpath(*words[1].split("."))
    files = filter(os.path.isfile, (f"{stem}/__main__.py", f"{stem}.py"))
    return Path(os.path.realpath(next(files, "/")))


class RehearsedProcesses:
    """The ranks and spares of a rehearsal. Unlike any others, they end with the agent."""

    def __init__(self, home: Home) -> None:
        self._home = home.root.absolute()
        self._folder = home.rehearsal.absolute()
        self._children: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, order: Start, program: Program, gpus: int) -> None:
        """Start ranks with the variables that torchrun would give them, or spares. Raises `OSError`."""
        visible = os.environ.get("CUDA_VISIBLE_DEVICES")
        devices = [*map(str, range(gpus))] if visible is None else visible.split(",")[:gpus]
        own = {name: value for name, value in os.environ.items() if name not in JOB_VARIABLES}
        common = {"OMP_NUM_THREADS": "1", **own, **program.env, FOLDER_VARIABLE: str(self._folder)}
        common["CUDA_VISIBLE_DEVICES"] = ",".join(devices)  # each process takes that of its LOCAL_RANK
        cwd = program.cwd if program.argv else "/"
        for index in range(order.count):
            if order.node_rank < 0:
                # With a slot, no other job takes the spare, and no rollback parks another in its place.
                seat = {"GRIDAGENT_SLOT": order.job, "LOCAL_RANK": str(index)}
                self._spawn(f"spare {index}", ["park"], common | seat, cwd)
                continue
            place = {
                "RANK": str(order.node_rank * order.count + index),
                "WORLD_SIZE": str(order.world_size),
                "LOCAL_RANK": str(index),
                "LOCAL_WORLD_SIZE": str(order.count),
                "GROUP_RANK": str(order.node_rank),
                "MASTER_ADDR": order.master[0],
                "MASTER_PORT": str(order.master[1]),
            }
            words = ["exec", f"--job={order.job}", "--tenant=rehearsal"]
            if program.auto:
                words.append("--framework")
            if order.resume:
                words.append("--resume")
            words += ["--", sys.executable, *(script_args(program.argv) or _BUILT_IN)]
            self._spawn(f"rank {place['RANK']}", words, common | place, cwd)

    def _spawn(self, name: str, words: list[str], environment: dict[str, str], cwd: str) -> None:
        prctl = ctypes.CDLL(None).prctl  # looked up before the fork, after which no lock is safe to take
        with (self._folder / f"{name}.log").open("wb") as log:
            self._children[name] = subprocess.Popen(
                [sys.executable, "-P", "-m", "gridagent", *words],
                env={**environment, "GRIDAGENT_HOME": str(self._home)},
                cwd=cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: prctl(_PR_SET_PDEATHSIG, signal.SIGKILL),
            )

    def exits(self) -> dict[int, str]:
        """Return pid -> how the process ended, for those that have."""
        return {
            child.pid: f"{name} ended with status {child.returncode}{self._tail(name)}"
            for name, child in self._children.items()
            if child.poll() is not None
        }

    def _tail(self, name: str) -> str:
        with contextlib.suppress(OSError), (self._folder / f"{name}.log").open("rb") as log:
            log.seek(max(0, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
            output = without_trace_lines(log.read().decode(errors="replace"))
            lines = redacted_text(output).splitlines()
            return "".join(f"\n{line}" for line in lines[-_TAIL_LINES:])
        return ""

    def kill(self) -> set[int]:
        """Kill the processes and whatever they have started. Return the pids that were still there."""
        self._children = {name: child for name, child in self._children.items() if child.poll() is None}
        pids = {child.pid for child in self._children.values()}
        mark = os.fsencode(f"{FOLDER_VARIABLE}={self._folder}")
        for pid in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if mark in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                    pids.add(int(pid))
        for number in pids:
            with contextlib.suppress(OSError):
                os.kill(number, signal.SIGKILL)
        return pids
