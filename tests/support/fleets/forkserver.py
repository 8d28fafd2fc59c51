"""Starts programs quickly: what they import is imported once, every process is a fork of that one.

`ForkServer` is the test's end; run as a program this file is the server, which imports its arguments:

stdin, one JSON object a line: {"program": "gridagent", "gridctl" or "python", "argv": [...], "env": {...},
"cwd": ..., "streams": [paths that become stdin, stdout and stderr]}.
stdout, one JSON object a line: {"started": pid} in the order of the requests, {"ended": pid, "status": n}.

A fork runs the command line of the program itself. Only the last act of `gridagent exec` differs: where
it would exec the script's interpreter, the script runs in this process. Nothing of gridagent.train is
imported before the fork, and no torch function is called.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import itertools
import json
import os
import queue
import runpy
import select
import signal
import subprocess
import sys
import threading
import time
import weakref
from concurrent.futures import Future
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, Protocol

#: Guards against hanging; nothing is as slow as that.
DEADLINE_S = 120.0
PR_SET_PDEATHSIG = 1
SYS_PIDFD_OPEN = 434  # on every architecture; conda-forge's Python has no os.pidfd_open
#: What a training script and its session import sooner or later.
TRAINING = (
    "blake3",
    "cryptography.hazmat.backends.openssl",
    "encodings.idna",
    "gridagent.cli",
    "gridagent.runner.placement.command",
    "gridagent.wire",
    "torch.profiler",
    "cryptography.hazmat.primitives.ciphers.aead",
    "torch._dynamo",
    "torch._inductor",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torch.onnx",
    "torchdata.stateful_dataloader",
)
#: What an agent and most commands import.
PROGRAMS = (
    "cryptography.hazmat.backends.openssl",
    "duckdb",
    "encodings.idna",
    "gridagent.node.daemon",
    "gridctl.cli.app",
    "gridctl.cli.commands.incidents",
    "gridctl.cli.commands.fleet",
    "gridctl.cli.commands.jobs",
    "gridctl.client.api",
    "gridctl.control.api.server",
    "gridctl.history.query.reader",
    "httpx",
    "yaml",
)
JOBS = Path(__file__).parents[1] / "jobs"


class Process(Protocol):
    """A rank or a spare: started by exec or by the fork server."""

    pid: int

    def poll(self) -> int | None: ...
    def wait(self, timeout: float | None = None) -> int: ...
    def send_signal(self, sig: int) -> None: ...
    def kill(self) -> None: ...


class Forked:
    """A fork of the fork server."""

    def __init__(self, pid: int, ended: "Future[int]") -> None:
        self.pid = pid
        self._ended = ended

    def poll(self) -> int | None:
        return self._ended.result() if self._ended.done() else None

    def wait(self, timeout: float | None = None) -> int:
        return self._ended.result(timeout)

    def send_signal(self, sig: int) -> None:
        if not self._ended.done():
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, sig)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """forkserver.py, which forks processes that have these modules imported."""

    def __init__(self, modules: tuple[str, ...], env: dict[str, str] | None = None) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__, *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", **(env or {})},
            start_new_session=True,  # for a share of the cores: see conftest.py
        )
        self._lock = threading.Lock()
        self._started: queue.SimpleQueue[Forked] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def start(self, argv: list[str], env: dict[str, str], log: Path) -> Forked:
        """Runs `gridagent ARGV` in a fork, among the jobs."""
        return self.fork("gridagent", argv, env, (os.devnull, str(log), str(log)), cwd=str(JOBS))

    def fork(
        self, program: str, argv: list[str], env: dict[str, str], streams: tuple[str, str, str], cwd: str = ""
    ) -> Forked:
        """Runs `PROGRAM ARGV` in a fork with these files as its stdin, stdout and stderr."""
        order = {"program": program, "argv": argv, "env": env, "cwd": cwd or os.getcwd(), "streams": streams}
        assert self._process.stdin is not None
        with self._lock:
            self._process.stdin.write(json.dumps(order).encode() + b"\n")
            self._process.stdin.flush()
            return self._started.get(timeout=DEADLINE_S)

    def close(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        self._process.wait(DEADLINE_S)
        self._thread.join(DEADLINE_S)
        self._process.stdout.close()

    def _read(self) -> None:
        ended: dict[int, Future[int]] = {}
        assert self._process.stdout is not None
        for line in self._process.stdout:
            event = json.loads(line)
            if "started" in event:
                pid = event["started"]
                ended[pid] = Future()
                self._started.put(Forked(pid, ended[pid]))
            else:
                ended.pop(event["ended"]).set_result(event["status"])


_servers: dict[tuple[str, ...], ForkServer] = {}
_starting = threading.Lock()


def shared(modules: tuple[str, ...] = TRAINING, **env: str) -> ForkServer:
    """This test process's one fork server with these modules and variables. It ends with it."""
    with _starting:
        if (key := (*modules, *env.values())) not in _servers:
            _servers[key] = ForkServer(modules, env)
            atexit.register(_servers[key].close)
        return _servers[key]


def close_shared(modules: tuple[str, ...], **env: str) -> None:
    """End a server that no later test needs."""
    if server := _servers.pop((*modules, *env.values()), None):
        atexit.unregister(server.close)
        server.close()


def run(
    argv: list[str], env: dict[str, str], types: str, cwd: str = "", timeout_s: float = DEADLINE_S
) -> subprocess.CompletedProcess[str]:
    """`gridctl ARGV` to its end, as `subprocess.run` would; `types` is all of its stdin."""
    source, sink = os.pipe()
    os.write(sink, types.encode())
    os.close(sink)
    with open(source) as given, TemporaryFile("w+") as output, TemporaryFile("w+") as errors:
        here = f"/proc/{os.getpid()}/fd"
        streams = (f"{here}/{given.fileno()}", f"{here}/{output.fileno()}", f"{here}/{errors.fileno()}")
        process = shared(PROGRAMS).fork("gridctl", argv, env, streams, cwd)
        try:
            status = process.wait(timeout_s)
        finally:
            process.kill()
        return subprocess.CompletedProcess(argv, status, output.read(), errors.read())


# ------------------------------------------------------------------------------------ the server itself


def main() -> int:
    """Serves until stdin ends; returns in every fork with its exit status."""
    gc.disable()  # collections would take a fifth of the time of the imports
    for name in sys.argv[1:]:
        importlib.import_module(name)
    for finalizer in weakref.finalize._registry:  # else each fork unregisters torch's operators as it exits
        finalizer.atexit = False
    gc.freeze()  # otherwise each fork's collector scans all objects, which copies their pages
    gc.enable()

    children: dict[int, int] = {}  # pidfd -> pid
    stdin = os.fdopen(0, "rb", buffering=0)  # poll cannot see buffered input
    poll = select.poll()
    poll.register(0, select.POLLIN)
    while True:
        for fd, _ in poll.poll():
            if fd in children:
                poll.unregister(fd)
                os.close(fd)
                pid = children.pop(fd)
                status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
                emit(ended=pid, status=status)
                continue
            line = stdin.readline()
            if not line:
                return 0
            order = json.loads(line)
            if (pid := os.fork()) == 0:
                return become(order)
            children[ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)] = pid
            poll.register(next(reversed(children)), select.POLLIN)
            emit(started=pid)


def become(order: dict[str, Any]) -> int:
    os.setsid()
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # also a killed test leaves nothing behind
    for number, path in enumerate(order["streams"]):
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND if number else os.O_RDONLY
        os.dup2(os.open(path, flags, 0o600), number)
    os.closerange(3, 64)  # what belongs to the server and its other children
    sys.stdin = sys.__stdin__ = os.fdopen(0, closefd=False)
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", closefd=False)
    sys.stderr = sys.__stderr__ = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
    os.environ.clear()
    os.environ.update(order["env"])
    time.tzset()
    os.chdir(order["cwd"])
    os.execvpe = run_here  # type: ignore[assignment]
    sys.argv = [order["program"], *order["argv"]]
    try:
        if order["program"] == "python":
            run_here("", order["argv"], {})
        return importlib.import_module(f"{order['program']}.cli").main() or 0
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except Exception:
        sys.excepthook(*sys.exc_info())
        return 1


def run_here(_program: str, argv: list[str], environment: dict[str, str]) -> None:
    """In the place of exec: `python SCRIPT ARGS` or `python -m MODULE ARGS` in this process."""
    os.environ.update(environment)
    if callable(signal.getsignal(signal.SIGTERM)):  # no handler outlasts an exec
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if os.environ.pop("FORKSERVER_NO_AGENT", ""):  # the undisturbed run knows of no agent
        del os.environ["GRIDAGENT_SOCKET"]
    try:
        run_as_main([*itertools.dropwhile(("-u", "-B", "-q").__contains__, argv[1:])])
    except OSError:  # the caller would take the script's error for a failed exec, and drop its traceback
        sys.excepthook(*sys.exc_info())
        sys.exit(1)
    sys.exit(0)


def run_as_main(words: list[str]) -> None:
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = words
        sys.path.insert(0, os.path.dirname(os.path.abspath(words[0])))
        runpy.run_path(words[0], run_name="__main__")


def emit(**event: int) -> None:
    os.write(1, json.dumps(event).encode() + b"\n")


if __name__ == "__main__":
    code = main()
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # like a normal exit, but without tearing down torch, which takes seconds
