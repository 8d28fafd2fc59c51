"""A guest's jobs and sessions carry its uid, so that no two users share a name anywhere in the fleet."""

import contextlib
import os
from pathlib import PurePath

from gridagent.wire.owner import job_of, uid_in

__all__ = ["USERS_FOLDER", "job_of", "own_uid", "session_of", "uid_in"]

USERS_FOLDER = "users"


def session_of(uid: int | None, session: str) -> str:
    """Return the fleet's id for a user's session."""
    return session if uid is None or session.endswith(f"-uid{uid}") else f"{session}-uid{uid}"


def own_uid() -> int | None:
    """Return this training process's uid on the node if it is a guest of its agent."""
    folder = PurePath(os.environ.get("GRIDAGENT_SOCKET", "")).parent
    is_guest = folder.parent.name == USERS_FOLDER and folder.name.isascii() and folder.name.isdecimal()
    return int(folder.name) if is_guest and (int(folder.name) == os.geteuid() or uid_map()) else None


def uid_map() -> list[list[int]]:
    """Return the ranges of a user namespace: first uid inside, first outside, count; [] if it is in none."""
    with contextlib.suppress(OSError), open("/proc/self/uid_map", encoding="ascii") as lines:
        ranges = [list(map(int, line.split())) for line in lines]
        return [] if ranges == [[0, 0, 2**32 - 1]] else ranges
    return []
