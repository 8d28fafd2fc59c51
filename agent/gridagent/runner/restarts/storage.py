"""Test the folders that a job uses, so that their outage is not taken for the script's failure."""

import contextlib
import errno
import os
import tempfile
import threading
from collections.abc import Sequence

_ANSWER_S = 3.0
_FOLDERS_MAX = 16
#: Errors that mean an outage. A folder that is missing or read-only may be meant to be so.
_OF_OUTAGE = {errno.ESTALE, errno.EIO, errno.ENOTCONN, errno.ESHUTDOWN, errno.EREMOTEIO, errno.ETIMEDOUT}
_OF_OUTAGE |= {errno.EHOSTDOWN, errno.ECONNABORTED}


class StorageTest:
    """Tests the working folder and the folders that the command `argv` names.

    Create it while they work: it notes how they are mounted, in order to notice a lost mount later.
    """

    def __init__(self, argv: Sequence[str]) -> None:
        named = (word.rpartition("=")[2] for word in argv[1:])
        paths = [os.path.abspath(path) for path in (".", *named) if path and os.path.exists(path)]
        folders = (path if os.path.isdir(path) else os.path.dirname(path) for path in paths)
        self._folders = list(dict.fromkeys(folders))[:_FOLDERS_MAX]
        self._was_on_root = {folder: _is_on_root(folder) for folder in self._folders}

    def problem(self) -> str:
        """Return what is wrong with one of the folders, or "". Returns even if a file system hangs."""
        found = [""]

        def test() -> None:
            for folder in self._folders:
                found[0] = f"{folder} does not answer"
                if why := self._why_broken(folder):
                    found[0] = f"{folder}: {why}"
                    return
            found[0] = ""

        (thread := threading.Thread(target=test, daemon=True)).start()
        thread.join(_ANSWER_S)
        return found[0]

    def _is_unmounted(self, folder: str) -> bool:
        """Return whether the folder's file system is gone. Raises `OSError` if it is mounted but broken."""
        with contextlib.suppress(FileNotFoundError):  # the mount point may be further up
            os.stat(folder)
        return _is_on_root(folder) and not self._was_on_root[folder]

    def _why_broken(self, folder: str) -> str:
        try:
            if self._is_unmounted(folder):
                return "its file system is no longer mounted"
            with os.scandir(folder) as entries:
                next(entries, None)
            if folder == self._folders[0]:  # also write, since a client answers reads from its cache
                with tempfile.TemporaryFile(dir=folder, prefix=".gridagent-") as file:
                    file.write(b"x")
        except OSError as error:
            return os.strerror(error.errno) if error.errno in _OF_OUTAGE else ""
        return ""


def _is_on_root(folder: str) -> bool:
    """Return whether a folder, or its nearest parent that exists, is on the root's file system."""
    while not os.path.lexists(folder):
        folder = os.path.dirname(folder)
    try:
        return os.stat(folder).st_dev == os.stat("/").st_dev
    except OSError:
        return False
