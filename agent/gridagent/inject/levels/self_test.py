"""Find out in child processes whether a level works on a stack, and remember the answer for this user."""

from __future__ import annotations

import contextlib
import fcntl
import glob
import hashlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from gridagent.inject import BOOT_FOLDER
from gridagent.inject.constants import CHECKPOINT, LEVEL, LIVE
from gridagent.inject.levels.stack import Stack
from gridagent.inject.report import say

#: A trial takes seconds. The rest is for a first import of torch from a slow file system.
_DEADLINE_S = 180.0
#: A trial may also fail for reasons outside the stack, so a failure is tried again after this long.
_FAILURE_KEPT_S = 86_400.0
_POLL_S = 0.05
_LOADED_UNIX_S = time.time()
#: A trial's status if its GPU or its disk has no room for it.
EXIT_BUSY = 75
#: A trial is a job of its own: it must not take the place of this rank, in any launcher or framework.
_OF_THIS_JOB = re.compile(
    r"(GRIDAGENT|SLURM|TORCHELASTIC|PET|OMPI|PMIX?|ACCELERATE|FSDP|MASTER|GROUP|ROLE|LOCAL|PL)_.*"
    r"|RANK|WORLD_SIZE|NODE_RANK"
)
#: Not with -m, which would import `gridagent` itself.
_TRIAL = "from gridagent.inject.levels.trial import main; main()"
_LENDING = ("python_tag", "folders")
#: In place of a level: the trial of the framework's own save and resume.
FRAMEWORK_SAVE = "framework-save"


class _Inconclusive(Exception):
    """The trial has said nothing about the stack."""


def subject_of(level: str) -> str:
    """Return what a trial is about, for a message."""
    return "the framework's own save" if level == FRAMEWORK_SAVE else f"level {level}"


def failure_at(level: str, stack: Stack) -> str:
    """Return how the trial of a level has failed on this stack; "" if it has passed."""
    path = os.path.join(_cache_folder(), f"{_key(level, stack)}.json")
    of_node = f"{path}.{socket.gethostname()}"
    with _first_of_node(f"{of_node}.lock"):
        if (known := _remembered(path)) is not None:
            return known
        if shared := _failure_meanwhile(f"{of_node}.inconclusive"):
            return shared
        say(f"testing {subject_of(level)} with {stack.text}; this is done once")
        try:
            failure = _run_trial(level, stack)
        except (OSError, _Inconclusive) as error:
            with contextlib.suppress(OSError), open(f"{of_node}.inconclusive", "w", encoding="utf-8") as file:
                json.dump([time.time(), str(error)], file)
            return str(error)
        with contextlib.suppress(OSError), open(path, "w", encoding="utf-8") as file:
            json.dump({"level": level, "stack": stack._asdict(), "failure": failure}, file)
        return failure


def _cache_folder() -> str:
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    folder = os.path.join(cache, "gridctl", "self-tests")
    with contextlib.suppress(OSError):
        os.makedirs(folder, exist_ok=True)
    if os.access(folder, os.W_OK):
        return folder
    return os.path.dirname(os.environ.get("GRIDAGENT_SOCKET", ""))  # the ranks of this node share it


def _key(level: str, stack: Stack) -> str:
    """A new gridagent, which may fit another torch, changes the key too."""
    digest = hashlib.sha256(repr((level, stack)).encode())
    package = glob.escape(os.path.dirname(BOOT_FOLDER))
    sources = [os.path.join(package, pattern) for pattern in ("*.py", "*/*.py", "../__init__.py")]
    for path in sorted(path for pattern in sources for path in glob.glob(pattern)):
        with open(path, "rb") as file:
            digest.update(file.read())
    return digest.hexdigest()[:24]


@contextlib.contextmanager
def _first_of_node(path: str) -> Iterator[None]:
    """Have the node's ranks take turns, so that only the first runs the trial."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            lock = stack.enter_context(open(path, "a"))
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _remembered(path: str) -> str | None:
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError), open(path, encoding="utf-8") as file:
        failure = str(json.load(file)["failure"])
        if not failure or time.time() - os.stat(path).st_mtime < _FAILURE_KEPT_S:
            return failure
    return None


def _failure_meanwhile(path: str) -> str:
    """Return why a trial was inconclusive while this rank waited for it. A later job tries again."""
    with contextlib.suppress(OSError, ValueError, TypeError), open(path, encoding="utf-8") as file:
        ended_unix_s, failure = json.load(file)
        if ended_unix_s >= _LOADED_UNIX_S:
            return str(failure)
    return ""


def _run_trial(level: str, stack: Stack) -> str:
    """Return the last words of the first rank that fails; "" if none does. Raises `_Inconclusive`."""
    ranks = 2 if level == LIVE else 1
    gpus = _gpus_of_job()[:ranks] if stack.gpu else []
    ranks = len(gpus) or ranks
    with tempfile.TemporaryDirectory(prefix="gridctl-self-test-") as folder, contextlib.ExitStack() as ends:
        environ = _trial_environment(level, folder, ranks)
        environ.update({"CUDA_VISIBLE_DEVICES": ",".join(gpus)} if gpus else {})
        command = [sys.executable, "-c", _TRIAL, level, stack.framework]
        processes = {}
        for rank in range(ranks):
            log = os.path.join(folder, f"rank-{rank}.log")
            processes[log] = process = subprocess.Popen(
                command,
                env={**environ, "RANK": str(rank), "LOCAL_RANK": str(rank)},
                cwd=folder,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=ends.enter_context(open(log, "wb")),
            )
            ends.callback(process.wait)
            ends.callback(process.kill)
        return _first_failure(processes)


def _first_failure(processes: dict[str, subprocess.Popen[bytes]]) -> str:
    until_s = time.monotonic() + _DEADLINE_S
    while time.monotonic() < until_s:
        statuses = {log: process.poll() for log, process in processes.items()}
        for log, status in statuses.items():
            if status in (EXIT_BUSY, -signal.SIGKILL):
                raise _Inconclusive(f"the machine is busy: {_last_error(log) if status > 0 else 'SIGKILL'}")
            if status:
                return signal.Signals(-status).name if status < 0 else _last_error(log)
        if None not in statuses.values():
            return ""
        time.sleep(_POLL_S)
    raise _Inconclusive(f"it has not ended within {_DEADLINE_S:.0f} s")


def _last_error(log: str) -> str:
    with open(log, encoding="utf-8", errors="replace") as file:
        text = file.read()
    errors = re.findall(r"^(?:\[rank[0-9]+\]: )?([\w.]*(?:Error|Exception)\b.*)", text, re.MULTILINE)
    lines: list[str] = errors or text.strip().splitlines() or ["it says nothing"]
    return lines[-1][:200]


def _gpus_of_job() -> list[str]:
    """Return the GPUs of the job's ranks on this node, this rank's first. The others may be another job's."""
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE") or 1)
    own = int(os.environ.get("LOCAL_RANK") or 0)
    count = len(glob.glob("/dev/nvidia[0-9]*")) or max(ranks, own + 1)
    listed = os.environ.get("CUDA_VISIBLE_DEVICES")
    visible = listed.split(",") if listed else [str(index) for index in range(count)]
    return list(dict.fromkeys(visible[rank % len(visible)] for rank in (own, *range(ranks))))


def _trial_environment(level: str, folder: str, ranks: int) -> dict[str, str]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    settings = json.loads(os.environ.get("GRIDAGENT_HOOK") or "{}")
    return {
        **{name: value for name, value in os.environ.items() if not _OF_THIS_JOB.fullmatch(name)},
        "GRIDAGENT_HOOK": json.dumps({name: settings[name] for name in _LENDING if name in settings}),
        "GRIDAGENT_TRIAL": "1",
        "GRIDAGENT_SOCKET": os.path.join(folder, "no-agent.sock"),
        LEVEL: LIVE if level == LIVE else CHECKPOINT,
        "PYTHONPATH": os.pathsep.join([BOOT_FOLDER, *(os.path.abspath(entry) for entry in _python_path())]),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "WORLD_SIZE": str(ranks),
        "LOCAL_WORLD_SIZE": str(ranks),
        "GROUP_RANK": "0",
        "TORCHELASTIC_RUN_ID": "self-test",
    }


def _python_path() -> list[str]:
    return [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
