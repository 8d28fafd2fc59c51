"""Runs at the start of every Python below a rank's command. `runner/hook.py` writes its settings.

It lends gridagent to a Python that lacks it, and has the process's level of protection loaded. Below a
wrapper, such as a shell script, `uv run` or a container, it also does what gridagent cannot do from outside:
it takes the place of a torchrun, and turns the training process into a spare.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import importlib
import importlib.machinery
import json
import os
import sys
import zlib
from collections.abc import Callable, Sequence

TYPE_CHECKING = False  # importing typing would slow the start of every Python
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from typing import Any

#: The variable with the settings, as JSON.
HOOK = "GRIDAGENT_HOOK"
#: See `exits/stacks.py`. The signal is SIGRTMAX-3, which no common library uses.
STACKS_FILE, STACKS_SIGNAL = "gridagent-stacks", 61
#: gridagent, and what it needs in a training process besides torch.
#: Only a borrowed spare's runner needs psutil.
_LENT = ("gridagent", "msgspec", "cryptography", "cffi", "_cffi_backend", "pycparser", "blake3", "psutil")
#: Launchers that would join the job themselves if they saw a rank's variables, and then start the rank.
_EAGER_LAUNCHERS = ("trl.cli",)

has_run = False  #: in this Python
started_in = ""  #: the working directory at Python's start


def program_key(argv: Sequence[str]) -> str:
    """Return what names the script or module of a Python's command line, on any node and for any rank."""
    words = list(argv[1:])
    while words and words[0].startswith("-") and words[0] not in ("-m", "-c", "-"):
        del words[0]
    name = " ".join(words[:2]) if words[:1] == ["-m"] else os.path.basename("".join(words[:1]))
    return f"{zlib.crc32(os.fsencode(name)):08x}"


def start() -> None:
    """Set this Python up according to the settings in `HOOK`. Call once, before the script's first line."""
    # Agents import this module for its constants, and need none of these.
    from gridagent.inject.import_watch import ImportWatch
    from gridagent.inject.levels.loading import Loader
    from gridagent.inject.monitor.collectives import start_reporting
    from gridagent.inject.monitor.exit_status import watch_exit

    global has_run, started_in
    has_run = True
    settings = json.loads(os.environ.get(HOOK) or "{}")
    if dry_run := settings.get("dry_run"):
        from gridagent.inject.dry_run import DryRun

        del os.environ[HOOK]  # the Pythons that it starts only help it
        DryRun(*dry_run).begin(imports := ImportWatch())
        sys.meta_path.insert(0, imports)
        return
    with contextlib.suppress(OSError):
        started_in = os.getcwd()
    if hidden := _forget("hidden"):
        os.execve(sys.executable, [sys.executable, *_arguments()], {**os.environ, **hidden})
    if settings.get("park") and settings["program"] == program_key(getattr(sys, "orig_argv", ())):
        _forget("park")
        os.execv(sys.executable, [sys.executable, "-P", "-m", "gridagent", *settings["park"]])
    if settings.get("python_tag") == sys.implementation.cache_tag:  # the compiled packages fit no other
        sys.meta_path.append(_FallbackFinder(settings["folders"]))
    if settings:
        with contextlib.suppress(OSError, AttributeError, ValueError):  # a sandbox may lack either call
            # Other threads run on during the dump, and reading their frames can crash the process.
            faulthandler.register(STACKS_SIGNAL, os.memfd_create(STACKS_FILE), all_threads=False)
    imports = ImportWatch()
    imports.before["torch.distributed"] = start_reporting
    loader = Loader(imports)
    adapts = bool(_forget("adapts"))  # the processes that the rank starts do not train
    is_command = bool(_forget("is_command"))
    if settings and not settings.get("park"):
        may_train = adapts or (bool(settings.get("place")) and os.environ.get("GRIDAGENT_AUTO") == "1")
        loader.guard_start_up(_arguments(), is_rank=adapts, may_train=may_train, is_command=is_command)
    if adapts:
        loader.adapt_after_torch()
    if place := settings.get("place"):
        imports.after["torch.distributed.launcher.api"] = functools.partial(_replace_torchrun, place)
        imports.after["torch.distributed.distributed_c10d"] = functools.partial(_notice_joining, watch_exit)
        if place["WORLD_SIZE"] == "1" and not settings.get("is_watched"):  # it may never join a group
            imports.before["torch.optim"] = functools.partial(_notice_alone, watch_exit)
        imports.before.update(dict.fromkeys(_EAGER_LAUNCHERS, functools.partial(_hide_place, place)))
        is_the_rank = os.environ.get("WORLD_SIZE", "1") == place["WORLD_SIZE"] and not settings.get("park")
        if is_the_rank and os.environ.get("GRIDAGENT_AUTO") == "1":
            loader.adapt_before_framework()
    sys.meta_path.insert(0, imports)


def _arguments() -> list[str]:
    """Return this Python's own arguments. Before 3.10, only the kernel knows them."""
    if hasattr(sys, "orig_argv"):
        return sys.orig_argv[1:]
    with open("/proc/self/cmdline", "rb") as file:
        return [os.fsdecode(word) for word in file.read().split(b"\0")[1:-1]]


def _say(text: str) -> None:
    if os.environ.get("LOCAL_RANK", "0") == "0":
        print(f"gridagent: {text}", file=sys.stderr, flush=True)


def _forget(key: str) -> Any:
    """Take a setting away from the processes that this one starts, and return it."""
    settings = json.loads(os.environ.get(HOOK) or "{}")
    if value := settings.pop(key, None):
        os.environ[HOOK] = json.dumps(settings)
    return value


def _remember(key: str, value: object) -> None:
    """Give a setting to the processes that this one starts."""
    os.environ[HOOK] = json.dumps({**json.loads(os.environ.get(HOOK) or "{}"), key: value})


def _hide_place(place: dict[str, str]) -> None:
    """Keep the rank's variables from this process. The next Python below it gets them back."""
    _remember("hidden", {name: os.environ.pop(name) for name in place if name in os.environ})


class _FallbackFinder:
    """An import finder that lends gridagent and its dependencies to a Python that lacks them.

    It comes last among the finders, so that it hides none of this Python's own packages.
    """

    def __init__(self, folders: list[str]) -> None:
        self._folders = folders

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return importlib.machinery.PathFinder.find_spec(name, self._folders) if name in _LENT else None


def _notice_alone(on_training: Callable[[], None]) -> None:
    """Treat this process as the training process of a job with one rank.

    Its children, such as a loader's workers, import torch too, and must not be taken for it.
    """
    _remember("is_watched", True)
    on_training()


def _notice_joining(on_training: Callable[[], None], c10d: Any) -> None:
    """Patch `init_process_group` to notice the process that joins the job, and so is the rank.

    A torchrun that this process starts afterwards is left alone.
    """
    join = c10d.init_process_group

    @functools.wraps(join)
    def init_process_group(*args: Any, **kwargs: Any) -> Any:
        if _forget("park"):
            sys.exit("gridagent: this spare's command runs another script than the ranks', so it ends")
        _forget("place")
        on_training()
        return join(*args, **kwargs)

    c10d.init_process_group = init_process_group


def _replace_torchrun(place: dict[str, str], api: Any) -> None:
    """Patch torchrun's `launch_agent` to become this one rank, if its sizes match the job's.

    torchrun, `accelerate launch` and the programs that build on them all start their ranks there.
    """
    launch_agent = api.launch_agent
    per_node = int(place["LOCAL_WORLD_SIZE"])
    world_size = int(place["WORLD_SIZE"])

    def launch_one(config: Any, entrypoint: Any, args: list[Any], *more: Any, **named: Any) -> Any:
        environ = {**os.environ, **place}
        is_alike = config.nproc_per_node == per_node and (per_node > 1 or config.max_nodes == world_size)
        if is_alike and isinstance(entrypoint, str) and "MASTER_PORT" in environ:
            words = [str(word).replace("${local_rank}", place["LOCAL_RANK"]) for word in args]
            sys.stdout.flush()
            sys.stderr.flush()
            os.execvpe(entrypoint, [entrypoint, *words], environ)
        if config.nproc_per_node != per_node and isinstance(entrypoint, str):
            _say(
                f"the command starts {config.nproc_per_node} processes of its own for each of this node's"
                f" ranks, which are {per_node}. They can only be restarted together. Give both the same"
                " number, and each process is a rank"
            )
        return launch_agent(config, entrypoint, args, *more, **named)

    api.launch_agent = launch_one
