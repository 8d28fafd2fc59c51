"""The folder in which `gridctl launch` keeps its jobs, by default `.gridctl/` in the working directory.

policy.toml, notify.toml      the user's settings, for all jobs of the folder
waiting/GROUP/                launchers that wait for each other
jobs/NAME/job.json            the command, by which a later launch recognises the job
jobs/NAME/progress.json       its line, state, loss curve and faults, for `gridctl jobs`
jobs/NAME/controller/         the controller's home: keys, journal, history
jobs/NAME/checkpoints/        the shared tier
jobs/NAME/saves/              what Trainer or Lightning saves for gridctl, at the level `checkpoint`
jobs/NAME/cut-rows/           what recoveries have cut from the files to which the script appends
jobs/NAME/lowering.json       the lower level at which the job stays, since gridctl has made it fail
jobs/NAME/output/NODE/        a copy of what the ranks have printed, and of the agent's log
jobs/NAME/starts/N/           one start of the job: its nodes, who stopped it, how it ended, what it lost
jobs/NAME/terms/N             a `Term`; the launcher that created the highest one runs the controller
"""

import hashlib
import os
import shutil
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from gridagent.job.status import can_be_continued
from gridagent.wire.rulings import Ruling
from gridctl.common import shared_files
from gridctl.common.shared_files import Folder

DEFAULT_FOLDER = ".gridctl"
JOBS, RECORD, HOME = "jobs", "job.json", "controller"
#: Beside `jobs`: what this node keeps of jobs whose folder is elsewhere.
PARTS = "parts"
#: A launcher writes its heartbeat this often, and a leader counts as lost after the longer time without one.
BEAT_S, LEADER_SILENT_S = 1.0, 6.0
#: A heartbeat of this age is over, even by a clock that is set badly.
STALE_S = 300.0
#: Checkpoints take at most this share of the free space unasked. A home's quota does not show in that.
_FREE_SHARE, _HOME_BYTES = 0.25, 50 * 10**9


class Term(msgspec.Struct, frozen=True, kw_only=True):
    """What the leader tells the other launchers, and the commands on a login node."""

    start: int
    node: str
    beat: int = 0
    url: str = ""  #: of its controller; "": none is running
    has_resigned: bool = False
    unprotected: str = ""  #: why nothing would recover the job now
    lost: list[str] = []  #: the nodes whose launchers have left, or no longer write to the folder
    lost_without_ranks: list[str] = []  #: of those: spares, and nodes that a restart has replaced
    attempt: int = 0  #: the newest in which any node has started a rank
    finished: dict[str, int] = {}  #: node -> its number of ranks, once they have all finished that attempt
    #: While all ranks are there and wait for one's pause, this differs after each look. Otherwise it is 0.
    pause_looks: int = 0
    is_ending: bool = False  #: the whole job ends, and not only some of its nodes
    told_alone: list[str] = []  #: the nodes that were told to end, while others go on
    stop: tuple[int, str] | None = None  #: all ranks must stop now: the job's status, and why
    ruling: Ruling | None = None  #: on which `stop` rests, if nobody has asked for it
    status: int | None = None  #: the job has ended with this
    news: list[str] = []  #: the leader's last lines about faults, for the nodes with a log of their own
    has_told_fault: bool = False  #: the job's log names a fault that is not over


class StopRequest(msgspec.Struct, frozen=True):
    """starts/N/stop.json: a person wants this start to save and end."""

    who: str
    reason: str

    @property
    def text(self) -> str:
        return f"{self.who} has stopped it ({self.reason})"


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """How one start of a job ended."""

    status: int
    why: str = ""
    digest: list[str] = []
    speaker: str = ""  #: the node that prints this where all nodes share one log
    cause: str = ""  #: for `gridctl jobs`, where `why` is empty or says less
    unsaved: str = ""  #: says that a job which was stopped has not saved its last steps
    saved_step: int = 0  #: of the checkpoint with which it has saved them; 0: none is known
    remarks: str = ""  #: what is known against its result, as `Remarks.text` has it
    has_diverged: bool = False
    needs_person: bool = False  #: the same line would end alike, and `why` says what to do instead

    @property
    def verdict(self) -> str:
        """What follows the job's name in a sentence."""
        if self.needs_person:
            return f"has stopped with status {self.status}, and everything is kept"
        if self.has_diverged and not self.status:
            return "has run to its end"
        if can_be_continued(self.status):
            return f"has stopped with status {self.status}, and the same line continues it"
        return f"has ended with status {self.status}" if self.status else "has finished"


@dataclass(frozen=True)
class JobFolder:
    """The paths of one job, and the access to them. Methods raise `OSError`."""

    path: Path
    files: Folder = field(default=shared_files, compare=False, repr=False)

    @property
    def name(self) -> str:
        return self.path.name

    @property
    def top(self) -> Path:
        """The folder with the settings of all jobs."""
        return self.path.parent.parent

    @property
    def record_file(self) -> Path:
        return self.path / RECORD

    @property
    def progress_file(self) -> Path:
        return self.path / "progress.json"

    @property
    def home(self) -> Path:
        return self.path / HOME

    @property
    def checkpoints(self) -> Path:
        return self.path / "checkpoints"

    @property
    def saves(self) -> Path:
        return self.path / "saves"

    @property
    def lowering_file(self) -> Path:
        return self.path / "lowering.json"

    @property
    def output(self) -> Path:
        return self.path / "output"

    @property
    def starts(self) -> Path:
        return self.path / "starts"

    @property
    def terms(self) -> Path:
        return self.path / "terms"

    @property
    def hold_file(self) -> Path:
        """While it exists, no controller may act: see `launch/hosting/mirror.py`."""
        return self.terms / "hold"

    def start(self, number: int) -> Path:
        return self.starts / str(number)

    def members(self, start: int) -> Path:
        """Return the folder of a start's heartbeats."""
        return self.start(start) / "nodes"

    def term_file(self, number: int) -> Path:
        return self.terms / str(number)

    def ending_file(self, start: int) -> Path:
        return self.start(start) / "end.json"

    def stop_file(self, start: int) -> Path:
        return self.start(start) / "stop.json"

    def stop_request(self, start: int) -> StopRequest | None:
        return self.files.read(self.stop_file(start), StopRequest)

    def started_unix_s(self) -> float:
        """Return when its newest start began, by the file system's clock."""
        start = self.start(self.files.newest(self.starts))
        found = next((path for path in (start / "start.json", start) if path.exists()), self.record_file)
        return found.stat().st_mtime

    def ending(self, start: int) -> Ending | None:
        """Return how a start has ended; None while it runs, or if all its nodes were lost."""
        return self.files.read(self.ending_file(start), Ending)

    def last_ending(self) -> Ending | None:
        """Return the `ending` of the newest start."""
        return self.ending(self.files.newest(self.starts))

    def newest_term(self) -> tuple[int, Term | None]:
        """Return the highest term's number, 0 before the first; and its record if that can be read."""
        number = self.files.newest(self.terms)
        return number, self.files.read(self.term_file(number), Term) if number else None

    def space_bytes(self, asked_gb: float) -> int:
        """Return how much the job's checkpoints may take: what the policy asks, or else what is harmless."""
        if asked_gb:
            return int(asked_gb * 1e9)
        total_bytes, _, free_bytes = shutil.disk_usage(self.path)
        # Some file systems report no size.
        space_bytes = int(free_bytes * _FREE_SHARE) if total_bytes else sys.maxsize
        is_in_home = self.path.resolve().is_relative_to(os.path.realpath(os.path.expanduser("~")))
        return min(space_bytes, _HOME_BYTES) if is_in_home else space_bytes

    def active_unix_s(self) -> float:
        """Return when a launcher last wrote a sign of life, by the file system's clock."""
        number = self.files.newest(self.terms)
        found = [self.term_file(number), self.starts, self.record_file]
        times = []
        for path in found:
            if path.name in self.files.names(path.parent):
                if path != self.starts:
                    path.read_bytes()  # NFS refreshes a file's times only when it is opened
                times.append(path.stat().st_mtime)
        return max(times, default=0.0)


def default_folder() -> Path:
    """Return the folder for a launch in the working directory, which may be read-only."""
    own = Path(DEFAULT_FOLDER)
    return own if os.access(own if own.exists() else ".", os.W_OK) else stand_in_folders(Path.cwd())[0]


def stand_in_folders(directory: Path) -> list[Path]:
    """Return where the jobs of a read-only directory can be kept, the best place first."""
    name = f"gridctl-{os.geteuid()}-{hashlib.sha256(os.fsencode(directory)).hexdigest()[:12]}"
    parents = [os.path.expanduser("~"), tempfile.gettempdir()]
    writable = [parent for parent in parents if os.access(parent, os.W_OK)] or parents
    return [Path(parent, f".{name}") for parent in writable]


def jobs_in(top: Path, files: Folder = shared_files) -> list[JobFolder]:
    """Return the jobs of a folder, by name. Raises `OSError`."""
    found = (JobFolder(top / JOBS / name, files) for name in sorted(files.names(top / JOBS)))
    return [job for job in found if RECORD in files.names(job.path)]
