"""How long this process has run: imports and the rendezvous come before any of the session's code."""

import os
import time

from gridagent.node.exits.process import stat_fields
from gridagent.train.injected import START_UP


def process_age_s() -> float:
    """Return the time since this process got its command, or 0 if the system does not tell."""
    if START_UP.warm_until_s:
        return time.monotonic() - START_UP.warm_until_s
    try:
        ticks = int(stat_fields("self")[19])
    except (ValueError, IndexError):
        return 0.0
    return (
        max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")) if ticks else 0.0
    )
