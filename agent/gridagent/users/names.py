"""A guest's jobs and sessions carry its uid, so that no two users share a name anywhere in the fleet."""

import os
from pathlib import PurePath

from gridagent.wire.owner import uid_in

__all__ = ["USERS_FOLDER", "job_of", "own_uid", "session_of", "uid_in"]

USERS_FOLDER = "users"
_NAME_CHARS_MAX = 64


def job_of(uid: int | None, job: str) -> str:
    """Return the fleet's name for a user's job. One that gets too long loses its start."""
    if uid is None or uid_in(job) == uid:
        return job
    return f"{job}.uid{uid}"[-_NAME_CHARS_MAX:].lstrip(".")


def session_of(uid: int | None, session: str) -> str:
    """Return the fleet's id for a user's session."""
    return session if uid is None or session.endswith(f"-uid{uid}") else f"{session}-uid{uid}"


def own_uid() -> int | None:
    """Return this training process's uid if it is a guest of its agent."""
    folder = PurePath(os.environ.get("GRIDAGENT_SOCKET", "")).parent
    return os.geteuid() if folder.parts[-2:] == (USERS_FOLDER, str(os.geteuid())) else None
