"""Use a folder whose parent all users can write, such as /dev/shm, where anyone can take its name first."""

import contextlib
import os
import secrets
import stat
from pathlib import Path


def is_safe(root: Path) -> bool:
    """Return whether no other user can have put anything at `root`, such as links that lead elsewhere."""
    try:
        return not root.parent.stat().st_mode & stat.S_IWOTH or root.lstat().st_uid == os.getuid()
    except FileNotFoundError:
        return False


def reclaim(root: Path) -> None:
    """Move aside what another user has put at `root`. Does nothing without the right to."""
    with contextlib.suppress(OSError):
        if root.lstat().st_uid != os.getuid():
            root.rename(root.with_name(f"{root.name}.foreign-{secrets.token_hex(8)}"))
