"""The launcher's own lines in the job's log, and its errors."""

import contextlib
import errno
import os
import threading
from pathlib import Path

from gridctl.common.folder_log import BucketError
from gridctl.common.visible import visible
from gridctl.errors import GridctlError

#: Once the node that runs srun is lost, nobody reads the log any more, and a write can block for good.
_WRITE_S = 2.0

NOTIFY_IGNORED = "--notify has no effect in a site's fleet: the site's notify.toml says who is paged"


class LaunchFailed(GridctlError):
    """The job could not be started. No rank has run."""


class HostHasProblem(OSError):
    """The node that keeps the job's folder answers, but cannot use it."""


class HostUnreachable(OSError):
    """The node that keeps the job's folder does not answer."""


def say(*lines: str) -> None:
    """Print to stderr, in one write so that no rank's output comes between the lines. Never raises."""
    text = "".join(f"gridctl: {visible(line)}".rstrip() + "\n" for line in lines)
    writer = threading.Thread(target=_write, args=[text.encode(errors="replace")], daemon=True)
    with contextlib.suppress(RuntimeError):  # no thread is to be had
        writer.start()
        writer.join(_WRITE_S)


def _write(data: bytes) -> None:
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(2, data) :]


def folder_problem(folder: Path, error: OSError) -> str:
    """Return what is wrong with the job's folder, and what to do about it."""
    if isinstance(error, HostHasProblem | HostUnreachable | BucketError):
        return str(error)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return f"there is no space left in {folder}: free some, or name another place with --folder"
    return (
        f"cannot use the folder {folder} ({error.strerror or error}): name one with --folder"
        " that you can write to"
    )


def any_problem(top: Path, error: Exception) -> str:
    """Describe an error of a thread that must go on, whether it is the folder's or our own."""
    return folder_problem(top, error) if isinstance(error, OSError) else repr(error)
