"""A warm Python, started by `boot/gridagent_warm.py`: import a script's libraries, wait, and run it.

Only the imports at the very top of the script run early, in their order. They stop at the first statement
that is no import, so whatever the script sets up before an import still comes first. The user's own modules
never run early. They are read for their libraries, unless they set something up.
"""

from __future__ import annotations

import ast
import atexit
import builtins
import contextlib
import gc
import importlib
import importlib.machinery
import json
import os
import re
import runpy
import site
import socket
import sys
import sysconfig
import time
import types
import zipfile
from collections.abc import Callable, Iterator
from typing import Any

from gridagent.inject import hook
from gridagent.inject.files.guard import guard_files_if_resuming
from gridagent.inject.start_up import START_UP

#: The first optimizer and the first checkpoint import these, which takes seconds.
_LATER = ("torch._dynamo", "torch.distributed.checkpoint")
#: The exit status if the script cannot be kept warm: an import would use a GPU on which a rank trains,
#: or would join MPI's job as that rank.
EXIT_NOT_WARM = 3
#: With these, MPI_Init joins the job.
_MPI_VARIABLES = ("PMI_", "PMIX_", "OMPI_")
#: Polls for rank 0's store: the shortest and the longest pause, and how long at most.
_POLL_S, _POLL_S_MAX, _STORE_S = 0.02, 1.0, 300.0
_OOM_SCORE = "/proc/self/oom_score_adj"
_SETS_VARIABLES = re.compile(rb"environ\[[^]]*\]\s*=[^=]|environ\.(setdefault|update)|putenv|load_dotenv")
_CHANGES_IMPORTS = re.compile(rb"sys\.(path|modules|meta_path)\b")


def leading_imports(source: bytes) -> Iterator[tuple[str, ast.stmt]]:
    """Yield the top-level package and a statement for each of the imports with which a script begins."""
    for node in ast.parse(source).body:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield alias.name.partition(".")[0], ast.copy_location(ast.Import([alias]), node)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0], node
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            return


def _is_library(package: str) -> bool:
    spec = importlib.machinery.PathFinder.find_spec(package)
    if spec is None or spec.origin is None or package == "gridagent":
        return package in sys.builtin_module_names or package == "gridagent"
    roots = (*site.getsitepackages(), site.getusersitepackages(), sysconfig.get_path("stdlib"))
    return spec.origin.startswith(tuple(os.path.join(root, "") for root in roots))


def library_imports(source: bytes, seen: set[str]) -> Iterator[ast.stmt | None]:
    """Yield the imports of libraries with which a source begins, also through the user's own modules.

    None stands for a module that may change what a later import does. `seen` are the files read so far.
    """
    for package, statement in leading_imports(source):
        if _is_library(package):
            yield statement
            continue
        for own in _own_sources(statement, seen):
            yield from (None,) if own is None or _sets_up(own, set()) else library_imports(own, seen)


def _own_sources(statement: ast.stmt, seen: set[str]) -> Iterator[bytes | None]:
    """Yield the source of each file that an import of own code runs; None if they cannot be found."""
    if isinstance(statement, ast.ImportFrom):
        modules = [f"{statement.module}.{alias.name}" for alias in statement.names]
    else:
        modules = [alias.name for alias in getattr(statement, "names", ())]
    for parts in (module.split(".") for module in modules):
        stems = [os.path.join(entry, *parts[: at + 1]) for entry in sys.path for at in range(len(parts))]
        files = [
            file for stem in stems for file in (f"{stem}/__init__.py", f"{stem}.py") if os.path.isfile(file)
        ]
        if not files:
            yield None
        for file in (file for file in files if file not in seen):
            seen.add(file)
            with open(file, "rb") as opened:
                yield opened.read()


def _sets_up(source: bytes, seen: set[str]) -> bool:
    """Return whether own code, or own code that it imports, may set variables or change the import path."""
    if _SETS_VARIABLES.search(source) or _CHANGES_IMPORTS.search(source):
        return True
    for node in ast.parse(source).body:
        if isinstance(node, ast.ImportFrom) and node.level:  # its package is not known here
            return True
        if isinstance(node, (ast.Import, ast.ImportFrom)):
            modules = (
                [node.module or ""] if isinstance(node, ast.ImportFrom) else [a.name for a in node.names]
            )
            is_own = not all(_is_library(module.partition(".")[0]) for module in modules)
            if is_own and any(own is None or _sets_up(own, seen) for own in _own_sources(node, seen)):
                return True
    return False


def _set_path(words: list[str]) -> None:
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.getcwd() if words[0] == "-m" else os.path.dirname(os.path.realpath(words[0]))


def _preload(words: list[str]) -> None:
    _set_path(words)
    stems = [os.path.join(entry, *words[1].split(".")) for entry in sys.path] if words[0] == "-m" else []
    files = [f"{stem}{end}" for stem in stems for end in ("/__main__.py", ".py")] or words[:1]
    with open(next(filter(os.path.isfile, files)), "rb") as file:
        source = file.read()
    names: dict[str, object] = {}
    for statement in library_imports(source, set()):
        if statement is None:
            break
        exec(compile(ast.Module([statement], []), file.name, "exec"), names)
    if _SETS_VARIABLES.search(source):  # what is imported later may read them as it loads
        return
    for name in _LATER if "torch" in sys.modules else ():
        importlib.import_module(name)
    for node in ast.walk(ast.parse(source)):  # `transformers.Trainer` is imported at its first use
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in names:
            getattr(names[node.value.id], node.attr, None)


class _NoMpi:
    """Ends this process at the import that calls MPI_Init, also if a library does it."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "mpi4py.MPI":
            os._exit(EXIT_NOT_WARM)


@contextlib.contextmanager
def _outside_of_mpi() -> Iterator[None]:
    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(_MPI_VARIABLES)}
    sys.meta_path.insert(0, finder := _NoMpi())
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        os.environ.update(hidden)


@contextlib.contextmanager
def _noting_variables(names: set[str]) -> Iterator[None]:
    """Add the variables that the imports read to `names`. Lightning, for one, keeps its rank."""
    kind = type(os.environ)
    read = kind.__getitem__

    def note_and_read(environ: os._Environ[str], name: str) -> str:
        value = read(environ, name)
        if _may_keep_variable(sys._getframe(1)):
            names.add(os.fsdecode(name))
        return value

    kind.__getitem__ = note_and_read  # type: ignore[method-assign]
    try:
        yield
    finally:
        kind.__getitem__ = read  # type: ignore[method-assign]


def _may_keep_variable(reader: types.FrameType) -> bool:
    """Return whether the code that reads a variable may keep its value.

    Two readers do not: a search through all variables, as by tqdm for its own, and gridagent's description of
    the launcher.
    """
    caller = reader.f_back.f_globals.get("__name__") if reader.f_back else ""
    return reader.f_code.co_name != "__iter__" and caller != "gridagent.runner.placement.detect"


@contextlib.contextmanager
def _without_gpus() -> Iterator[None]:
    """End this process before an import uses a GPU: torch calls its device module's `_lazy_init` first."""
    import_module = builtins.__import__
    trapped: dict[types.ModuleType, Callable[[], None]] = {}
    is_active = True  # a library may keep either function

    def set_trap(module: types.ModuleType) -> None:
        initialise = trapped[module] = module._lazy_init
        vars(module)["_lazy_init"] = lambda: os._exit(EXIT_NOT_WARM) if is_active else initialise()

    def import_and_trap(*args: Any, **kwargs: Any) -> Any:
        imported = import_module(*args, **kwargs)
        for module in _device_modules() if is_active else ():
            if module not in trapped:
                set_trap(module)
        return imported

    builtins.__import__ = import_and_trap
    try:
        yield
    finally:
        is_active = False
        if builtins.__import__ is import_and_trap:
            builtins.__import__ = import_module
        for module, initialise in trapped.items():
            vars(module)["_lazy_init"] = initialise


def _device_modules() -> list[types.ModuleType]:
    """Return torch's modules for GPUs, as far as they are loaded."""
    vendor = getattr(sys.modules.get("torch._C"), "_get_privateuse1_backend_name", str)()
    modules = (sys.modules.get(f"torch.{name}") for name in ("cuda", "xpu", vendor))
    return [module for module in modules if module and "_lazy_init" in vars(module)]


def _await_store(host: str, port: int) -> None:
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < _STORE_S:
        try:
            socket.create_connection((host, port), _POLL_S_MAX).close()
        except ConnectionRefusedError:
            time.sleep(min(max(_POLL_S, waited_s / 20), _POLL_S_MAX))
            continue
        except OSError:  # torch says what is wrong
            pass
        return


def _poll_for_store() -> None:
    """Patch torch so that a rank polls for rank 0's store before it connects.

    A warm rank may be ready long before rank 0, and torch would sleep for up to a minute between tries.
    """
    module = sys.modules.get("torch.distributed.rendezvous")
    if module is None or (create := getattr(module, "_create_c10d_store", None)) is None:
        return

    def create_once_up(hostname: str, port: int, rank: int, *more: object, **named: object) -> object:
        if rank:
            _await_store(hostname, port)
        return create(hostname, port, rank, *more, **named)

    vars(module)["_create_c10d_store"] = create_once_up


def run_as_main(words: list[str]) -> None:
    """Run `SCRIPT ARGS` or `-m MODULE ARGS` as Python does: `__main__` lasts until the process ends."""
    sys.modules["gridagent_warm"] = sys.modules["__main__"]  # or its globals would be cleared
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if words[0] == "-m":
        sys.argv[:] = ["-m", *words[2:]]
        runpy._run_module_as_main(words[1])  # type: ignore[attr-defined]
        return
    sys.argv[:] = words
    if not words[0].endswith(".py") and (os.path.isdir(words[0]) or zipfile.is_zipfile(words[0])):
        runpy.run_path(words[0], run_name="__main__")
        return
    main.__file__ = os.path.join(os.getcwd(), words[0])
    with open(main.__file__, "rb") as file:
        code = compile(file.read(), main.__file__, "exec")
    exec(code, vars(main))


def _start_cold(command: list[str], variables: dict[str, str]) -> None:
    """Become a new Python. Its environment is the one that this process got, without the imports' changes."""
    with open("/proc/self/environ", "rb") as file:
        pairs = (os.fsdecode(pair).partition("=") for pair in file.read().split(b"\0") if pair)
        environment = {name: value for name, _, value in pairs}
    os.execvpe(command[0], command, environment | variables)


@contextlib.contextmanager
def _first_to_be_killed() -> Iterator[None]:
    """Have the kernel kill this process before any other, if the job runs out of memory."""
    before = ""
    with contextlib.suppress(OSError), open(_OOM_SCORE, "r+", encoding="ascii") as file:
        before = file.read()
        file.write("1000")
    yield
    with contextlib.suppress(OSError), open(_OOM_SCORE, "w", encoding="ascii") as file:
        file.write(before)


def _warm_up(orders: int) -> tuple[dict[str, Any], set[str]]:
    """Import the libraries, and wait. Return the runner's order, and the variables that the imports read."""
    read: set[str] = set()
    with _first_to_be_killed(), open(orders, "rb") as pipe:
        if hook.has_run:
            START_UP.guard_imports()
        gc.disable()  # collections would take a fifth of the time of the imports
        # After an error in an import, the script meets the same one, and may handle it.
        with contextlib.suppress(Exception), _outside_of_mpi(), _without_gpus(), _noting_variables(read):
            _preload(list(sys.argv))
        gc.freeze()
        atexit.register(gc.unfreeze)  # or libraries such as triton report leaks, in dozens of lines
        gc.enable()
        if not (text := pipe.read()):
            os._exit(0)
    return json.loads(text), read


def main() -> None:
    """Warm up, wait for the runner's order, and run its script."""
    orders = int(sys.argv[1])
    sys.argv[:] = sys.argv[2:]
    order, read = _warm_up(orders)
    choosing = sys.modules.get("gridagent.inject.levels.choosing")
    if read.intersection(order["place"]) or (choosing and choosing.is_outdated()):
        _start_cold(order["command"], order["variables"])
    os.environ.update(order["variables"])
    if hook.has_run:
        kept = {name: os.environ[name] for name in read if name in os.environ}
        START_UP.begin_again(order["words"], kept, is_spare=order["is_spare"])
        guard_files_if_resuming()
    _poll_for_store()
    _set_path(order["words"])
    run_as_main(order["words"])
