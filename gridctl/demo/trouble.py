"""The troubles that the demo's model suffers on order, for the endurance benchmark."""

import errno
import os
import time
from pathlib import Path

SLOW, OUTAGE, NAN = "slow", "outage", "nan"


def order(root: Path, trouble: str, pid: int = 0) -> Path:
    """Return the file that orders a trouble for one process, or for all."""
    return root / f"trouble-{trouble}-{pid}"


def obey(step_s: float) -> bool:
    """Be slow, or fail like a lost file system. Return whether this one batch gives NaN."""
    if not (folder := os.environ.get("GRIDCTL_DEMO")):
        return False
    root, pid = Path(folder), os.getpid()
    if order(root, OUTAGE).exists():
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE), "data/shard-7")
    if order(root, SLOW, pid).exists():
        time.sleep(step_s)
    if is_spoilt := order(root, NAN, pid).exists():
        order(root, NAN, pid).unlink()
    return is_spoilt
