"""When the agent's disk counts as low or full."""

import os
from pathlib import Path

import pytest

from gridagent.common.host.disk import assess
from gridagent.wire import DiskStatus

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


def judged(
    free_bytes: int, total_bytes: int, inodes: tuple[int, int] = (0, 0), before: DiskStatus | None = None
) -> DiskStatus:
    free, total = free_bytes // KIB, total_bytes // KIB
    space = os.statvfs_result((KIB, KIB, total, free, free, inodes[1], inodes[0], inodes[0], 0, 255))
    return assess(Path("/var/lib/gridagent"), space, MIB, before, 2000.0 if before else 1000.0)


@pytest.mark.parametrize(
    ("free_bytes", "total_bytes", "inodes", "state"),
    [
        (50 * GIB, 10_000 * GIB, (0, 0), "ok"),
        (900 * MIB, 100 * GIB, (0, 0), "low"),
        (20 * MIB, 64 * MIB, (0, 0), "ok"),
        (6 * MIB, 64 * MIB, (0, 0), "low"),
        (100 * KIB, 100 * GIB, (0, 0), "full"),
        (50 * GIB, 100 * GIB, (500, 1_000_000), "low"),
        (50 * GIB, 100 * GIB, (0, 1_000_000), "full"),
        (0, 0, (0, 0), "ok"),  # a file system without a size
    ],
)
def test_the_limits(free_bytes: int, total_bytes: int, inodes: tuple[int, int], state: str) -> None:
    found = judged(free_bytes, total_bytes, inodes)
    assert (found.state, bool(found.warning)) == (state, state != "ok")


def test_a_disk_at_the_limit_warns_once() -> None:
    low = judged(1000 * MIB, 100 * GIB)
    still = judged(1100 * MIB, 100 * GIB, before=low)
    assert (still.state, still.since_unix_s) == ("low", low.since_unix_s)
    assert judged(2 * GIB, 100 * GIB, before=still).state == "ok"
