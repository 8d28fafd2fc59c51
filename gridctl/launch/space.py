"""Notice that the job's folder is full before a recovery has to write there."""

import errno

from gridagent.job.ports import Clock
from gridctl.common.job_folder import JobFolder
from gridctl.launch.notices import folder_problem

_EVERY_S = 10.0
#: About what the journal takes for one recovery.
_NEEDED_BYTES = 64 << 10


class SpaceCheck:
    """Writes a file from time to time."""

    def __init__(self, job: JobFolder, node: str, clock: Clock) -> None:
        self._clock = clock
        self._files = job.files
        self._top = job.top
        self._file = job.path / f".space-{node}"
        self._due_s = 0.0
        self._problem = ""

    def problem(self) -> str:
        """Return what to do about a full folder; "" if it has room. Other errors show in the heartbeats."""
        if self._clock.monotonic_s() >= self._due_s:
            self._due_s = self._clock.monotonic_s() + _EVERY_S
            self._problem = ""
            try:
                self._files.check_room(self._file, _NEEDED_BYTES)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT):
                    self._problem = folder_problem(self._top, error)
        return self._problem
