"""Reach the Python that trains, whatever a rank's command starts before it.

A command is *direct* if it is `python SCRIPT` or `python -m MODULE`, and else a *wrapper*. Below a wrapper
the training process is the one that makes a `Session`. It reports its command line as the rank's *program*.
A spare is then the same wrapper, whose Python is parked at the start of that program.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

import msgspec

from gridagent.common.redact import is_secret, redacted_text
from gridagent.common.script import is_direct
from gridagent.inject import BOOT_FOLDER
from gridagent.inject.hook import HOOK
from gridagent.runner.placement.place import local_world_size, rank_variables

SITE = Path(BOOT_FOLDER)
#: A wrapper changes these variables, so their original values are needed to run it again from the training
#: process's environment.
WRAPPER_VARIABLES = re.compile(
    r"PATH|PWD|PYTHON(PATH|HOME)|LD_\w+|(APPTAINER|SINGULARITY|VIRTUAL_ENV|CONDA_|UV_)\w*"
)
#: What a torchrun would tell its workers, apart from what only it can know.
_PLACE = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT"),
    *("GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
)


class Wrapper(msgspec.Struct, frozen=True):
    """A command that is not direct, and how gridagent has started it."""

    argv: list[str]
    cwd: str
    root: str  #: see `root_folder`
    variables: dict[str, str]  #: the `WRAPPER_VARIABLES`
    env_allow: list[str]


class Settings(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that inject/hook.py reads at the start of each Python."""

    python_tag: str = ""
    folders: list[str] = []  #: from which a Python of that tag borrows gridagent
    wrapper: Wrapper | None = None
    place: dict[str, str] = {}  #: A wrapper's rank variables, until one of its processes has joined the job.
    program: str = ""  #: of a spare: the `program_key` of the job's ranks
    park: list[str] = []  #: Until the spare is parked: the arguments of `gridagent` that park it.
    is_command: bool = False  #: The first Python is the rank.
    adapts: bool = False  #: It also gets the adapters or callbacks of its level.

    def to_text(self) -> str:
        return json.dumps(msgspec.to_builtins(self))  # msgspec's JSON refuses a path that is not UTF-8


def root_folder() -> str:
    """Return an id of this process's root folder, which tells it from a container's on the same node."""
    found = os.stat("/")
    return f"{found.st_dev}:{found.st_ino}"


def read_settings(environ: Mapping[str, str]) -> Settings:
    """Return the settings under which a process was started; empty ones if it has none."""
    try:
        return msgspec.convert(json.loads(environ.get(HOOK) or "{}"), Settings)
    except (ValueError, RecursionError, msgspec.ValidationError):
        return Settings()


def lent_folders() -> list[str]:
    """Return the folders with gridagent and with the packages that it needs."""
    specs = filter(None, map(find_spec, ("gridagent", "msgspec", "cryptography", "psutil")))
    return list(dict.fromkeys(str(Path(spec.origin).parents[1]) for spec in specs if spec.origin))


def wrapper_of(argv: Sequence[str], env_allow: Sequence[str]) -> Wrapper | None:
    """Describe a command that this process is about to start; None for a direct one."""
    if is_direct(argv):
        return None
    variables = {
        name: value
        for name, value in os.environ.items()
        if WRAPPER_VARIABLES.fullmatch(name) and not is_secret(name) and redacted_text(value) == value
    }
    return Wrapper(list(argv), os.getcwd(), root_folder(), variables, list(env_allow))


def is_own_python(program: str) -> bool:
    """Return whether `program` is in the folder of this Python, and so has its packages."""
    return os.path.dirname(os.path.abspath(shutil.which(program) or program)) == os.path.dirname(
        sys.executable
    )


def with_hook(
    environ: Mapping[str, str], wrapper: Wrapper | None, *, program: str = "", park: Sequence[str] = ()
) -> dict[str, str]:
    """Return the environment in which each Python runs the hook.

    Args:
        environ: The environment to extend.
        wrapper: The command, if it is a wrapper; None for a direct one.
        program: For a spare, the `program_key` of the job's ranks.
        park: For a spare, the arguments of `gridagent` that park it.
    """
    place = {}
    if wrapper:
        place = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0"}
        place |= {name: environ[name] for name in _PLACE if name in environ}
        place["LOCAL_WORLD_SIZE"] = str(local_world_size({**environ, **place}))
    settings = Settings(sys.implementation.cache_tag, lent_folders(), wrapper, place, program, list(park))
    return with_site({**environ, HOOK: settings.to_text()})


def for_rank(environ: Mapping[str, str], wrapper: Wrapper | None) -> dict[str, str]:
    """Return the environment of a rank's command. Below a wrapper, the hook finds the rank by itself."""
    environ = with_hook(environ, wrapper)
    if wrapper is None:
        adapts = environ.get("GRIDAGENT_AUTO") == "1"
        settings = msgspec.structs.replace(read_settings(environ), is_command=True, adapts=adapts)
        environ[HOOK] = settings.to_text()
    return environ


def with_site(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with the hook's folder first on PYTHONPATH."""
    rest = without_site(environ).get("PYTHONPATH")
    return {**environ, "PYTHONPATH": os.pathsep.join(filter(None, (str(SITE), rest)))}


def without_site(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment with the user's own PYTHONPATH."""
    entries = environ.get("PYTHONPATH", "").split(os.pathsep)
    own = [entry for entry in entries if Path(entry).parts[-2:] != SITE.parts[-2:]]
    rest = {name: value for name, value in environ.items() if name != "PYTHONPATH"}
    return {**rest, "PYTHONPATH": os.pathsep.join(own)} if any(own) else rest


def spare_line(
    argv: Sequence[str],
    environ: Mapping[str, str],
    wrapper: Wrapper | None,
    program: str,
    park: list[str],
    *,
    replaces: bool = False,
) -> tuple[list[str], dict[str, str]]:
    """Return the command and environment of a spare for ranks that run `argv`.

    Args:
        argv: The ranks' command.
        environ: The environment of this task's rank.
        wrapper: The command, if it is a wrapper; None for a direct one.
        program: The `program_key` of the job's ranks, which only a wrapper needs.
        park: The arguments of `gridagent` that park the spare.
        replaces: The rank of `environ` has died, so the wrapper starts with that rank, as in a restart.
    """
    if wrapper is None:
        return [argv[0], "-m", "gridagent", *park], with_hook(environ, None)
    # A wrapper may do something for rank 0 alone, such as clearing a folder. A spare's number is no rank's.
    beyond = int(environ["WORLD_SIZE"]) + (local_rank := int(environ.get("LOCAL_RANK", "0")))
    if int(environ["RANK"]) < int(environ["WORLD_SIZE"]) and not replaces:
        environ = {**environ, **rank_variables(environ, beyond, local_rank)}
    return list(argv), with_hook(environ, wrapper, program=program, park=park)
