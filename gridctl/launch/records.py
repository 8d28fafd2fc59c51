"""What the launchers of a job write into its folder for each other. `common/job_folder.py` has the layout."""

from pathlib import Path

import msgspec

from gridctl.common.job_folder import JobFolder


class JobRecord(msgspec.Struct, frozen=True, kw_only=True):
    """job.json: what makes a later launch the same job."""

    base: str  #: the name that was asked for; a later job of that name gets a number
    command: list[str] = []  #: with secrets redacted
    arguments: str = ""  #: a digest of the command
    files: dict[str, str] = {}
    variables: dict[str, str] = {}
    #: Digests of the variables that its own code reads. None: an earlier release has created the job.
    read_variables: dict[str, str] | None = None
    #: Those include settings such as MAX_TOKENS, which 0.4.0 took for secrets.
    has_all_variables: bool = False
    settings: dict[str, str] = {}  #: as `files`, of those that only its code names
    world_size: int = 0
    in_site_fleet: bool = False
    created_unix_s: float = 0.0


class Probed(msgspec.Struct, frozen=True):
    """An applicant's answer to the test of the folder."""

    beat: int  #: at which it saw the first node's new file
    lack: str


class Applicant(msgspec.Struct, frozen=True, kw_only=True):
    """A launcher that waits for its place."""

    token: str
    index: int | None
    host: str
    address: str
    port: int  #: held for rank 0's store
    shape: tuple[int, int, int]  #: nodes, spares, and ranks on each
    sizes: str = ""  #: its --nnodes, if that is a range
    has_site_agent: bool = False
    beat: int = 0
    probed: Probed | None = None
    is_guest: bool = False  #: it does not see the folder, and the host writes this for it
    #: The name that it was given for the master, and the address at which that has answered; else None.
    master: tuple[str, str] | None = None

    def has_flags_of(self, other: "Applicant") -> bool:
        """Return whether both fit one job. Only nodes that may take each other's ranks need equally many."""
        is_fixed = not (self.shape[1] or self.sizes)
        is_alike = self.shape[:2] == other.shape[:2] if is_fixed else self.shape == other.shape
        return is_alike and self.sizes == other.sizes


class Seat(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to an applicant: its place in a start of a job, or else why it must exit."""

    job: str = ""
    start: int = 0
    node: str = ""
    position: int = 0  #: its node rank; spares come after the nodes that train
    status: int = 0  #: without a job
    why: str = ""


class Start(msgspec.Struct, frozen=True, kw_only=True):
    """starts/N/start.json: one start of all ranks."""

    nodes: list[str]  #: by position
    indexes: list[int | None]  #: what each of them applied as
    master_addr: str
    master_port: int
    group: str
    allocation: str
    requeues: int
    in_site_fleet: bool
    may_have_checkpoint: bool
    framework_saves: bool = False  #: it continues from a save in its framework's format
    watches_loop: bool = False  #: a plain loop gets a session
    accepts_changes: bool = False  #: --continue was given
    notes: list[str]  #: for the first lines: whether it continues an earlier start, and what it had to change
    training_nodes: int = 0  #: the first so many of `nodes`; 0: as many as --nnodes says
    level: str = "live"  #: the highest that its ranks may have
    level_why: str = ""
    lowering: str = ""  #: the `Lowering` that keeps it there, as JSON
    save_every: str = ""  #: as `gridagent.inject.constants.SAVE_EVERY`
    space_bytes: int = 0  #: as `gridagent.inject.constants.SAVE_SPACE`
    folder_lack: str = ""  #: why the job has neither keys nor a controller; see `folder_test.py`
    ranks: list[int] = []  #: on each node, if the nodes differ in that
    first_address: str = (
        ""  #: at which the others have reached the first node, if that took itself for loopback
    )
    has_store: bool = False  #: the first node's launcher hosts the ranks' first store
    host: str = ""  #: the node that keeps the folder, if the others cannot see it; only that node leads
    bucket: str = ""  #: the URL of the folder, if it is in a bucket. Then any node may keep it

    @property
    def shares_folder(self) -> bool:
        """Whether all nodes mount the folder."""
        return not (self.host or self.bucket)

    def first_rank(self, position: int, ranks_per_node: int) -> int:
        return sum(self.ranks[:position]) if self.ranks else position * ranks_per_node


def start_file(job: JobFolder, start: int) -> Path:
    """Return the path of a `Start`."""
    return job.start(start) / "start.json"


def members_folder(job: JobFolder, start: int) -> Path:
    """Return the folder of a start's heartbeats."""
    return job.members(start)


def last_start(job: JobFolder) -> tuple[int, Start | None]:
    """Return the number of the job's newest start, 0 before the first; and its record if that is written."""
    number = job.files.newest(job.starts)
    return number, job.files.read(start_file(job, number), Start) if number else None
