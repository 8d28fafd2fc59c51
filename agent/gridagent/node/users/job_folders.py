"""The folders below `pods/jobs`. The pods of a Kubernetes Job mount only theirs, in place of `pods`.

The kubelet creates such a folder. It is laid out like `pods`, and the agent listens on a socket in each.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

from gridagent.node.output.recorder import AGE_S_MAX
from gridagent.node.users.untrusted import files_in

JOBS_FOLDER = "jobs"


def job_folders(shared: Path) -> list[Path]:
    """Return those below the folder that has the agent's own socket."""
    return [path for path in files_in(shared / JOBS_FOLDER, None) if path.is_dir() and not path.is_symlink()]


def show_to_jobs(path: Path) -> None:
    """Give each Job's folder a hard link to a file or socket of `pods`; none if that is gone."""
    for folder in job_folders(path.parent):
        link = folder / path.name
        with contextlib.suppress(OSError):
            if not (path.exists() and link.exists() and link.samefile(path)):
                link.unlink(missing_ok=True)
                os.link(path, link)


def remove_if_abandoned(folder: Path) -> bool:
    """Remove a Job's folder once even its kept output has expired, and return whether it is gone."""
    with contextlib.suppress(OSError, RecursionError):
        used = [path for path in folder.iterdir() if path.is_dir()]  # each agent renews the sockets
        if used and all(time.time() - path.lstat().st_mtime > AGE_S_MAX for path in used):
            shutil.rmtree(folder)
    return not folder.exists()
