"""The file by which the tasks of a job with --spares learn whether it still trains.

It is in the working folder, which the job's nodes share. Tasks that have a rank keep changing it, so no
clocks are compared.
"""

import contextlib
import os
import re
import secrets
from pathlib import Path

from gridagent.job.ending import status_for
from gridagent.job.ports import Clock
from gridagent.job.view import Cause, RankEnd
from gridagent.node.users.untrusted import read_start

_BEAT_S = 10.0


def _slurm_start() -> str:
    return f"{os.environ.get('SLURM_JOB_ID', '')}.{os.environ.get('SLURM_RESTART_COUNT', '0')}"


def has_completed(folder: Path) -> bool:
    """Return whether training with --spares has ended well in this start of this Slurm job."""
    texts = (read_start(path, None, 64) for path in folder.glob(".gridagent-*"))
    return any(text.startswith(f"ended 0 {_slurm_start()} ".encode()) for text in texts)


class HeartbeatFile:
    """One task's side of the file. What an earlier run has left in it is ignored. Raises `OSError`."""

    def __init__(self, job: str, clock: Clock) -> None:
        self.path = Path(f".gridagent-{job}").absolute()
        self._clock = clock
        self._seen = self._read()
        self.changed_s = clock.monotonic_s()
        #: The exit that a task has reported last. One that is recoverable may be followed by a heartbeat.
        self.end: RankEnd | None = None
        self.program = ""  #: `Seat.program` of the job's ranks, once one has a session
        self.path.touch()

    @property
    def is_final(self) -> bool:
        """Whether a task has reported the job's end."""
        return self.end is not None and not self.end.is_recoverable

    def look(self) -> None:
        if (text := self._read()) in ("", self._seen) or self.is_final:
            return
        self._seen = text
        self.changed_s = self._clock.monotonic_s()
        self.end = None
        if ended := re.match(r"ended ([0-9]{1,3}) ", text):
            self.end = RankEnd(int(ended[1]), self.changed_s)
        elif text.startswith("left "):
            self.end = RankEnd(status_for(Cause.TOLD_TO_LEAVE), self.changed_s, is_recoverable=True)
        elif trains := re.match(r"trains ([0-9a-f]{8}) ", text):
            self.program = trains[1]

    def beat(self, program: str) -> None:
        """Write a heartbeat, unless another task has just done so, or has reported the end."""
        self.look()
        is_news = self.end is not None or bool(program and not self.program)
        self.program = self.program or program
        if not self.is_final and (is_news or self._clock.monotonic_s() - self.changed_s > _BEAT_S):
            self._write(f"trains {self.program}".strip())

    def report_leaving(self) -> None:
        """Say that a rank has asked for a requeue. The job ends unless a task that has a rank objects."""
        self._write("left")

    def report_end(self, status: int) -> None:
        self.end = RankEnd(status, self._clock.monotonic_s())
        self._write(f"ended {status} {_slurm_start()}")

    def _write(self, state: str) -> None:
        with contextlib.suppress(OSError):
            self.path.write_text(f"{state} {secrets.token_hex(8)}\n")

    def _read(self) -> str:
        try:
            return self.path.read_text("ascii", "replace")[:64]
        except OSError:
            return ""
