"""Limit the output that a job's folder keeps of nodes which the job no longer has.

A node limits its own copy. But a job that is requeued for months may never meet the same node twice.
"""

import contextlib
from pathlib import Path

from gridagent.node.output.recorder import FILES_MAX, FOLDER_BYTES_MAX
from gridctl.common import shared_files
from gridctl.common.job_folder import JobFolder


def prune_former_output(job: JobFolder) -> None:
    """Delete their oldest files, until together they keep no more than one node may. Raises `OSError`."""
    nodes = set(shared_files.names(job.output))  # first, since a node becomes a member before it prints
    _, term = job.newest_term()
    if term is None:
        return
    members = set(shared_files.names(job.members(term.start))) - set(term.lost)
    folders = [job.output / node for node in nodes - members]
    files = [file for folder in folders if not folder.is_symlink() for file in folder.glob("*")]
    size_bytes = 0
    for count, file in enumerate(sorted(files, key=lambda file: -file.lstat().st_mtime), 1):
        size_bytes += file.lstat().st_size
        if size_bytes > FOLDER_BYTES_MAX or count > FILES_MAX:
            _remove(file)


def _remove(file: Path) -> None:
    with contextlib.suppress(OSError):
        file.unlink()
        file.parent.rmdir()  # with its last file
