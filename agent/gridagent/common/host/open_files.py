"""Keep the limit on open files, often 1,024, above what the connections of a large job need."""

import os
import resource
from contextlib import suppress

#: Of a listener that all ranks call at once. The kernel lowers it to net.core.somaxconn.
BACKLOG = 4096
#: For a transfer's streams, and whatever else the process opens meanwhile.
_SPARE_FILES = 128


def make_room(files: int) -> str:
    """Raise the soft limit if `files` more would come near it. Return why they cannot be opened, or ""."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        in_use = len(os.listdir("/dev/fd"))
    except OSError:  # not even the listing gets a descriptor
        in_use = soft
    needed = in_use + files + _SPARE_FILES
    # Not straight to the hard limit: children inherit it, and some close every descriptor up to it.
    wanted = 2 * needed if hard == resource.RLIM_INFINITY else min(2 * needed, hard)
    if soft == resource.RLIM_INFINITY:
        return ""
    if soft < wanted:
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            soft = wanted
    if needed <= soft:
        return ""
    return (
        f"needs {needed} open files for a handover, but cannot raise its limit of {soft}: restart it with"
        f" at least {2 * needed} (`ulimit -Hn`, or LimitNOFILE in systemd)"
    )
