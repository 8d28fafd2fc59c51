"""Make directory entries durable across a power loss."""

import os
from pathlib import Path


def make_folder(folder: Path) -> None:
    """Create the folder and its parents, and fsync its entry. Raises `OSError`."""
    if not folder.is_dir():
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Fsync a folder so that creations, renames and removals in it persist. Raises `OSError`."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
