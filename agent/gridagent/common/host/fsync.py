"""Replace files atomically, and make files and directory entries durable across a power loss."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

#: A draft's name begins with so much of its file's. In UTF-8 it then stays within the kernel's 255 bytes.
_NAME_CHARS_MAX = 60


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


@contextlib.contextmanager
def atomic_write(path: Path, mode: int | None = 0o600, *, durable: bool = True) -> Iterator[BinaryIO]:
    """Yield a draft that replaces `path` at the end of the block, or is removed if the block raises.

    A reader sees the old content or the new, also with several writers at once. A writer that is killed
    leaves its draft, `NAME.*.part`.

    Args:
        path: The file. Its folder must exist.
        mode: Its permissions. None leaves them to the umask.
        durable: Whether to wait for the disk. Otherwise a power loss may leave the file old or empty.

    Raises:
        OSError: It names the file, and not the draft.
    """
    draft = str(path.parent / f"{path.name[:_NAME_CHARS_MAX]}.{os.urandom(4).hex()}.part")
    first_mode = 0o666 if mode is None else mode
    try:
        with open(draft, "xb", opener=lambda name, flags: os.open(name, flags, first_mode)) as file:
            if mode is not None and mode & 0o077:  # undo the umask; only then, since some mounts refuse it
                os.fchmod(file.fileno(), mode)
            yield file
            if durable:
                file.flush()
                os.fsync(file.fileno())
        os.replace(draft, path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.unlink(draft)
        if isinstance(error, OSError) and error.errno and error.filename in (None, draft):
            error.filename = str(path)
        raise
    if durable:
        sync_folder(path.parent)


def write_file(path: Path, data: bytes, mode: int | None, *, durable: bool = True) -> None:
    """Replace a file's content through `atomic_write`. Raises `OSError`."""
    with atomic_write(path, mode, durable=durable) as file:
        file.write(data)
