"""Create an exported file: whole or not at all, readable only by its owner, and never over another."""

import os
import tempfile
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path

from gridctl.control.hosted.caller import Caller
from gridctl.errors import GridctlError, UsageError

#: Writes a file, and returns what it holds, such as "3 rows".
Writer = Callable[[Caller, Path], str]


def free_name(stem: str, suffix: str) -> str:
    """Return a file name that is not taken in the working directory."""
    names = (f"{stem}{f'-{number}' if number > 1 else ''}{suffix}" for number in count(1))
    return next(name for name in names if not os.path.lexists(name))


def target(typed: str, suffixes: Sequence[str]) -> Path:
    """Return the path that a person typed. Raises `UsageError`."""
    out = Path(os.path.expanduser(typed.strip()))
    if out.suffix.lower() not in suffixes:
        raise UsageError(f"the name must end in {' or '.join(suffixes)}")
    if os.path.lexists(out):
        raise UsageError(f"{out.name} exists: choose another name")
    if not os.path.isdir(out.parent):
        raise UsageError(f"there is no directory {out.parent}")
    return out


def create(out: Path, write: Writer, call: Caller) -> str:
    """Create `out`, and return a message. Raises `GridctlError`."""
    try:
        with tempfile.TemporaryDirectory(prefix=".gridctl-", dir=out.parent) as folder:
            part = Path(folder, f"part{out.suffix.lower()}")
            what = write(call, part)
            call.check()
            part.chmod(0o600)
            out.touch(exist_ok=False)  # the name may have been taken meanwhile
            part.replace(out)
    except OSError as error:
        raise GridctlError(f"cannot create {out} ({error.strerror}): choose another name") from error
    return "; ".join([f"exported {what} to {out.absolute()}", *call.warnings])
