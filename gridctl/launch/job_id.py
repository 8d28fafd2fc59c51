"""The id by which a job's processes find its runs in trackers. Names are used again, and ids are not."""

import contextlib
import hashlib

from gridctl.common.job_folder import JobFolder
from gridctl.launch.records import JobRecord, Start


def job_id(part: JobFolder, start: Start) -> str:
    """Return the same id on each node and in each start. `part` is the node's folder for the job."""
    name = part.name  # a guest's has the second in which the job was created
    with contextlib.suppress(OSError):
        if record := part.files.read(part.record_file, JobRecord):
            created_unix_s = record.created_unix_s
            name += f"-{created_unix_s!r}" if start.shares_folder else f"-{created_unix_s:.0f}"
    return hashlib.sha256(ascii((name, start.bucket)).encode()).hexdigest()[:16]
