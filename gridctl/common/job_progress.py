"""progress.json: how far a launched job has got. It is read without a controller, also after the end."""

import time

import msgspec

from gridagent.wire.levels import LIVE
from gridctl.common.job_folder import JobFolder

#: The kinds of `Mark`.
FAULT, WENT_BACK, CONTINUED = "fault", "went back", "continued"
_READ_TRIES, _READ_PAUSE_S = 3, 0.05


class Point(msgspec.Struct, frozen=True, array_like=True):
    """One step of the loss curve."""

    ran_s: float
    step: int
    loss: float | None


class Mark(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An event on the loss curve."""

    kind: str
    t_unix_s: float
    ran_s: float
    text: str
    incident: str = ""
    key: str = ""  #: tells a fault from the others of its incident
    result: str = ""  #: of a fault that is over: its outcome and its cost


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """The command line of the job's last start, without secrets or the options that choose a job."""

    directory: str = ""  #: "": the job is in a bucket, and its next machines have directories of their own
    variables: list[str] = []  #: NAME=VALUE, for those that the job's code reads
    launcher: list[str] = []  #: what starts `gridctl`, such as srun
    options: list[str] = []
    command: list[str] = []
    is_for_each_node: bool = False
    is_quoted: bool = False  #: its variables, options and command are words of a shell. 0.4.0 kept them bare


class JobProgress(msgspec.Struct, frozen=True, kw_only=True):
    """Only the job's leader writes it."""

    line: Line | None = None
    start: int = 0
    t_unix_s: float = 0.0
    state: str = ""  #: as `gridctl jobs` shows it; "": the controller has not seen this start yet
    level: str = ""
    has_session: bool | None = None  #: `step` is from one. None: an earlier release has written this
    step: int | None = None
    loss: float | None = None
    no_loss: str = ""
    ran_s: float = 0.0  #: over all starts
    lost_s: float = 0.0  #: the part of that which faults and slowdowns are known to have cost
    stood_s: float = 0.0  #: the part for which it was seen to wait for a recovery
    may_have_lost_more: bool = False
    stepped_unix_s: float = 0.0  #: the time of the newest point, by its node's clock
    curve: list[Point] = []
    marks: list[Mark] = []  #: the newest ones, oldest first
    doubts: list[str] = []  #: as in `Remarks`, over all starts
    diverged: str = ""  #: likewise

    @property
    def is_of_session(self) -> bool:
        """Whether its ranks have a session, and so take gridctl's checkpoints."""
        return self.level == LIVE if self.has_session is None else self.has_session

    @property
    def steps_done(self) -> int | None:
        """The count by which checkpoints are named. A `Session` reports each step's number, from 0."""
        return self.step + 1 if self.step is not None and self.is_of_session else self.step


def read(job: JobFolder) -> JobProgress:
    """Return an empty record for a job that has none. Raises `OSError`."""
    for _ in range(_READ_TRIES):
        if found := job.files.read(job.progress_file, JobProgress):
            return found
        if not job.progress_file.exists():
            break
        time.sleep(_READ_PAUSE_S)  # the leader is writing it
    return JobProgress()
