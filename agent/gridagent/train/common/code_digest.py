"""Digests of gridagent's code and of the script's, which must match between two processes.

A digest covers contents and module names, so it does not depend on where the files are stored.
"""

import contextlib
import functools
import hashlib
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from types import ModuleType

#: Left out of the script's digest; at most their version counts. gridagent has its own digest, torch
#: generates modules, and `__mp_main__` and `gridagent_warm` are whatever started this process.
_NON_SCRIPT_MODULES = sys.stdlib_module_names | {"gridagent", "torch", "__mp_main__", "gridagent_warm"}
_STDLIB = Path(os.__file__).parent
#: gridagent's folder. Its `sitecustomize` is loaded into some processes only.
_OWN = Path(__file__).parents[2]


def _digest(contents: Iterable[tuple[str, bytes]]) -> str:
    digest = hashlib.sha256()
    for name, content in sorted(contents):
        digest.update(f"{name} {hashlib.sha256(content).hexdigest()}\n".encode())
    return digest.hexdigest()[:16]


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""


def _agent_code() -> str:
    paths = [*_OWN.glob("train/**/*.py"), *_OWN.glob("wire/*.py"), _OWN / "common/local/framing.py"]
    return _digest((path.relative_to(_OWN).as_posix(), _content(path)) for path in paths)


#: Digest of the code that handover peers must share: gridagent.train and its messages. Taken at import,
#: because a later change to the installation does not affect a running process.
AGENT_CODE = _agent_code()


def script_sources(folder: str) -> dict[str, bytes]:
    """Return the script and its imports by module, except the standard library and installed packages.

    A relative script path is resolved against `folder`. An unreadable file counts as empty.
    """
    paths = {name: path for name, module in list(sys.modules.items()) if (path := _source(name, module))}
    return {name: _content(Path(folder, path)) for name, path in paths.items()}


def script_digest(sources: dict[str, bytes]) -> str:
    """Return the digest of the `script_sources`."""
    return _digest(sources.items())


def _source(name: str, module: ModuleType) -> str:
    """Return the module's file if it belongs to the script, else ""."""
    if name.partition(".")[0] in _NON_SCRIPT_MODULES:
        return ""
    file = None
    with contextlib.suppress(Exception):  # a module may be any object, and raise anything
        file = module.__file__
    if not isinstance(file, str):
        return ""
    is_own = file.endswith(".py") and not (is_installed(file) or Path(file).is_relative_to(_OWN))
    return file if name == "__main__" or is_own else ""


def is_installed(file: str) -> bool:
    """Return whether a source file is Python's or an installed package's, also by `pip install --target`."""
    if file.startswith("<") or {"site-packages", "dist-packages"} & set(file.split(os.sep)):
        return True
    path = Path(os.path.abspath(file))
    searched = {Path(os.path.abspath(entry)) for entry in sys.path if isinstance(entry, str)}
    return path.is_relative_to(_STDLIB) or any(
        path.parts[len(folder.parts)] in _installed_in(folder) for folder in searched & set(path.parents)
    )


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the names that pip has put into a folder."""
    records = folder.glob("*.dist-info/RECORD")
    lines = (line for record in records for line in _content(record).decode(errors="replace").splitlines())
    return frozenset(line.partition(",")[0].partition("/")[0] for line in lines)
