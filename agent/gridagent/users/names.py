"""A guest's jobs and sessions carry its uid, so that no two users share a name anywhere in the fleet."""

import os
from pathlib import PurePath

from gridagent.wire.owner import job_of, uid_in

__all__ = ["USERS_FOLDER", "job_of", "own_uid", "session_of", "uid_in"]

USERS_FOLDER = "users"


def session_of(uid: int | None, session: str) -> str:
    """Return the fleet's id for a user's session."""
    return session if uid is None or session.endswith(f"-uid{uid}") else f"{session}-uid{uid}"


def own_uid() -> int | None:
    """Return this training process's uid if it is a guest of its agent."""
    folder = PurePath(os.environ.get("GRIDAGENT_SOCKET", "")).parent
    return os.geteuid() if folder.parts[-2:] == (USERS_FOLDER, str(os.geteuid())) else None
