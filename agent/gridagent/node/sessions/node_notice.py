"""The file `preemption` in the agent's home: notice that the whole node is about to be taken away.

It holds the time left when it was written ("90s"), the time of the end (ISO 8601, also within a cloud's
JSON), or nothing.
"""

import contextlib
import re
import time
from datetime import UTC, datetime
from pathlib import Path

from gridagent.common import duration
from gridagent.node.users.untrusted import read_start
from gridagent.wire.preemption import Preemption

#: The shortest notice that the large clouds give.
DEFAULT_S = 30.0
#: A node that is still there so long after its end was not taken away after all.
_EXPIRED_S = 300.0
_TIME = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]{5,15}(Z|[+-][0-9:]{4,5})?")


def read_notice(path: Path) -> Preemption | None:
    """Return the notice, unless there is none, it has expired, or it is from before the last boot."""
    try:
        written_unix_s = path.stat().st_mtime
    except OSError:
        return None
    text = read_start(path, None, 4096).decode("utf-8-sig", errors="replace")
    deadline_unix_s, now_unix_s = deadline_of(text, written_unix_s), time.time()
    booted_unix_s = now_unix_s - time.clock_gettime(time.CLOCK_BOOTTIME)
    if written_unix_s < booted_unix_s or now_unix_s > deadline_unix_s + _EXPIRED_S:
        return None
    return Preemption("the node has notice of its preemption", written_unix_s, deadline_unix_s)


def deadline_of(text: str, written_unix_s: float) -> float:
    """Return when the node ends. What cannot be read means soon."""
    with contextlib.suppress(ValueError, OverflowError):
        if found := _TIME.search(text):
            moment = datetime.fromisoformat(found[0])
            return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
        return written_unix_s + float(duration.parse_s(text, "s"))
    return written_unix_s + DEFAULT_S
