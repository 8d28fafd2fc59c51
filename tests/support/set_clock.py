"""A `Clock` whose times a test sets."""

import time

from gridagent.common.clock import SystemClock


class SetClock(SystemClock):
    """Tells what the two functions return. Its waits are real."""

    def __init__(self, *, unix_s=time.time, monotonic_s=time.monotonic) -> None:
        self.unix_s = unix_s
        self.monotonic_s = monotonic_s
