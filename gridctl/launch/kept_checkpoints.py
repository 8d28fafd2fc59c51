"""A node's checkpoints of a job in a bucket. They outlive its launcher until the bucket has the newest."""

import contextlib
import fcntl
import itertools
import os
import shutil
import stat
from pathlib import Path

from gridctl.common.folder_log import bucket_errors, open_folder_bucket
from gridctl.errors import UsageError
from gridctl.launch.notices import say

#: The agent writes its own ranks' checkpoints to the first, and its copies for other nodes to the second.
_OWN, COPIES = "checkpoints", "copies"
_ANSWER_S = 5.0


class KeptCheckpoints:
    """The same line finds the folder again. Raises `OSError`.

    Args:
        parent: a temporary folder of this machine, which other users may write to.
    """

    def __init__(self, parent: Path, url: str, job_id: str) -> None:
        self._url = url
        for number in itertools.count():  # several nodes may run on one machine
            self.path = parent / f"gridctl-kept-{os.geteuid()}-{job_id}-{number}"
            if (lock := _claim(self.path)) is not None:
                self._lock = lock
                break
        self._earlier = self._manifests()  #: any checkpoint of this start replaces these

    def close(self, why_needed: str = "") -> None:
        """Remove the folder, unless it may have the only copy of a checkpoint. Never raises."""
        try:
            why = why_needed or self._why_needed()
        except (OSError, UsageError) as error:
            why = str(error)
        if why:
            say(f"the last checkpoint STAYS in {self.path}, and the same line uses it here: {why}")
        else:
            shutil.rmtree(self.path, ignore_errors=True)
        os.close(self._lock)

    def _manifests(self) -> set[Path]:
        """They lie in JOB/SERIES/NODE/KEY, and are numbered within each such folder."""
        return {one for tier in (_OWN, COPIES) for one in self.path.glob(f"{tier}/*/*/*/*/*.manifest")}

    def _why_needed(self) -> str:
        manifests = self._manifests()
        newest: dict[str, int] = {}
        for manifest in manifests - self._earlier or manifests:
            folder = "/".join(manifest.parent.relative_to(self.path).parts[1:])
            newest[folder] = max(newest.get(folder, -1), int(manifest.stem))
        for folder, number in newest.items():
            store = open_folder_bucket(self._url, _ANSWER_S)
            with bucket_errors(self._url):
                names = [one["path"] for batch in store.list(f"{_OWN}/{folder}") for one in batch]
            if not any(name.endswith(".manifest") and int(Path(name).stem) >= number for name in names):
                return f"it has not reached {self._url}"
        return ""


def _claim(path: Path) -> int | None:
    """Return the descriptor that locks the folder; None if another launcher or another user has it."""
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode=0o700)
    found = path.lstat()
    if found.st_uid != os.geteuid() or not stat.S_ISDIR(found.st_mode):
        return None
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor
