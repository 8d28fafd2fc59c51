"""Messages about runners: the `gridagent exec --max-restarts` that stays as a command's parent.

An *attempt* is one start of all ranks of a job. A *launch* is all attempts under one run of its launcher.
"""

from typing import Annotated

import msgspec

from gridagent.wire.levels import LevelStatus, Lowering
from gridagent.wire.maintenance import Seat
from gridagent.wire.message import Count, Message
from gridagent.wire.owner import Owner
from gridagent.wire.rulings import Evidence, Ruling
from gridagent.wire.sizes import FirstBatch, Sizes

#: The variable that marks the launch spec of a rank with a runner.
MAX_RESTARTS = "GRIDAGENT_MAX_RESTARTS"
#: `gridctl launch` sets these: the first to 1, the second to the descriptor on which it reads states.
LAUNCHED, STATE_PIPE = "GRIDAGENT_LAUNCHED", "GRIDAGENT_STATE_PIPE"
#: It sets this for a spare that it starts in place of a runner that was killed: that runner's pid.
REPLACES = "GRIDAGENT_REPLACES"
#: A line in the pipe: the runner has got a roster.
HAS_ROSTER = "roster"
#: Lines in that pipe: the runner has suspended its rank, or has let it go on.
SUSPENDED, CONTINUED = "suspended", "continued"
#: Begins a line in that pipe. The job's number of ranks follows if the rank may be pausing, and else 0.
PAUSES = "pauses"
#: Begins a line in that pipe: the runner has started a rank, in the attempt that follows.
HAS_STARTED = "started"
#: A line in that pipe: the rank was told to end, and saves first.
SAVES = "saves"
#: Set to 1 if the launcher tells each fault once, so that the ranks need not all tell it.
TELLS_FAULTS = "GRIDAGENT_LAUNCHER_TELLS_FAULTS"
#: The first word of a line in that pipe. A notice follows, as JSON, for a log that has no word of the fault.
HAS_FAILED = "failure"
#: The first word of a line in that pipe from rank 0's runner. A `LevelStatus` follows, as JSON.
HAS_LEVEL = "level"
#: The first word of a line in that pipe. An `End` follows, as JSON, which has news for the last line.
HAS_VERDICT = "verdict"
#: `gridctl launch` sets these too: a `Routes` as JSON, and 1 if the user has given --max-restarts.
ROUTES, USES_ALL_RESTARTS = "GRIDAGENT_ROUTES", "GRIDAGENT_USES_ALL_RESTARTS"
#: torchrun's: where `@record` writes, the seconds until SIGKILL, and the signals that end a job.
ERROR_FILE, SHUTDOWN_TIMEOUT = "TORCHELASTIC_ERROR_FILE", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
ENDING_SIGNALS = "TORCHELASTIC_SIGNALS_TO_HANDLE"
#: The steps that a restarted rank skips, separated by commas.
SKIP_STEPS = "GRIDAGENT_SKIP_STEPS"
_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class Routes(Message):
    """Where the output of one local rank goes. A number of streams is 1 for stdout, plus 2 for stderr."""

    folder: str  #: that gets a folder for each attempt; "": nothing is written
    local_rank: int
    to_file: int = 0
    tee: int = 0  #: of `to_file`, those that are printed too, after `prefix`
    is_shown: bool = True
    prefix: str = ""  #: may name ${role_name} and ${rank}
    filters: dict[int, list[str]] = {}  #: by stream: printed lines with one of these go to a further file


class FolderNews(Message):
    """What `gridctl launch` answers in that pipe, in a job of several nodes: a line of JSON each second."""

    heard_s: float  #: when the folder last showed that the node counts as alive, by its monotonic clock
    attempt: int  #: the newest in which any node has started a rank
    paused_s: float = 0.0  #: when the folder last showed that all ranks are there, and wait for one's pause


class Peer(Message):
    """A runner on another node, which must keep vouching for this one's attempt."""

    node: str
    runner: str
    host: str
    port: _Port
    excused: bool = False  #: the controller knows that it is silent, so its silence suspends nobody


class Failure(Message):
    """How a rank's process ended, if not with status 0."""

    #: exception, out_of_memory, device, signal, status; connection: it lost a peer, which is a consequence
    kind: str
    text: str  #: such as "ValueError: bad batch" or "killed by SIGKILL"
    status: int  #: negative: a signal's number
    t_unix_s: float
    where: str = ""  #: the innermost frame of the exception
    #: the error, its next lines, and the errors that it was raised from. Since 0.3 these decide, not `kind`
    lines: list[str] = []
    storage: str = ""  #: what was wrong with the job's folders just after it
    is_from_agent: bool = False  #: gridagent's code has raised it, or has crashed
    is_through_agent: bool = False  #: gridagent's code has called what did


class Split(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Where a rank's main thread has spent its time, by samples. What is not data or waiting is compute."""

    total_s: float  #: since its process has joined the job
    data_s: float
    waiting_s: float  #: for other ranks, or for its device
    queued_s: float  #: for a CPU; also counted in the phase in which that happened
    waits: int  #: how often it has begun to wait
    data_share: float  #: of about the last ten seconds
    waiting_share: float
    is_pipeline: bool = False  #: it sends to single ranks, so that their work may differ by design
    stage: int = -1  #: of that pipeline; -1: unknown

    @property
    def text(self) -> str:
        """Data, compute and waiting, in percent."""
        data, waiting = round(100 * self.data_share), round(100 * self.waiting_share)
        return f"{data}/{max(0, 100 - data - waiting)}/{waiting} %"


class Awaited(msgspec.Struct, frozen=True, array_like=True):
    """A collective in which a rank has waited for a while."""

    group: str
    size: int  #: of that group
    number: int  #: among the group's collectives
    name: str  #: such as "gloo:barrier"
    is_over: bool = (
        False  #: it is only the group's last that this rank has left, and others may still be in it
    )


class Activity(Message):
    """What can be seen of a rank from outside. Times are the node's; 0: never."""

    progress_unix_s: float = 0.0  #: it last began a collective, or its training thread printed or wrote
    busy_unix_s: float = 0.0  #: it last used a CPU or read data
    longest_quiet_s: float = 0.0  #: the longest gap in its progress since its start-up, in any attempt
    rhythm_s: float = 0.0  #: the usual gap between its collectives, at least a second; 0: not known yet
    stopped_unix_s: float = 0.0  #: since when one of its processes is stopped by a signal
    traced: bool = False  #: a debugger holds one of its processes
    collectives: int = -1  #: how many it has begun, by torch's flight recorder; -1: unknown
    in_collective: bool = False  #: one has begun and not completed
    saving: bool = False  #: it has a checkpoint's file open
    checkpoint_unix_s: float = 0.0  #: when the job last wrote what looks like a checkpoint
    checkpoint_every_s: float = 0.0  #: the time between its last two
    step: int = 0  #: by its output, if that is Megatron-LM's
    loss: float | None = None
    split: Split | None = None
    #: For how long it was seen without progress. None: its runner has not looked yet.
    quiet_s: float | None = None
    together_unix_s: float = 0.0  #: it last got on with the other ranks; see `ProgressTracker`
    paused_unix_s: float = 0.0  #: as `FolderNews.paused_s`
    trained_unix_s: float = 0.0  #: it last made progress beyond its start-up, in any attempt
    new_checkpoint_unix_s: float | None = None  #: as `checkpoint_unix_s`, of a file whose name is new
    timeout_s: float = 0.0  #: the longest of its process groups, once it has been quiet for a while
    awaited: list[Awaited] = []  #: likewise, if its main thread waits there and torch tells which they are


class Origin(Message):
    """How a launch began. Every runner keeps it, since all those that began it may be replaced."""

    launched_unix_s: float
    resumes: bool = False  #: from a checkpoint of an earlier launch


class RunnerStatus(Message):
    """A runner and its rank."""

    job: str
    world_size: int
    #: running, failed, finished, stopped (by a restart); idle (no rank); cancelled (by its launcher); ended
    state: str
    rank: int = -1
    local_rank: int = -1  #: selects its GPU; -1: any will do
    node_rank: int = -1  #: of the torchrun that started it
    launch: str = ""  #: the first runner of rank 0; "": the controller has not seen this runner yet
    attempt: int = 0
    restarts: int = 0  #: after failures; planned ones do not count
    restarts_max: int = 0
    launched_unix_s: float = 0.0
    origin: Origin | None = None  #: None: it does not know yet
    started_unix_s: float = 0.0  #: of this attempt
    changed_unix_s: float = 0.0  #: when it entered `state`
    host: str = ""
    port: _Port = 0
    peers: list[Peer] = []
    missing: dict[str, float] = {}  #: the node of a peer that does not answer -> since when
    suspended: bool = False  #: it has stopped its rank, because it cannot tell that it is still the rank
    failure: Failure | None = None
    activity: Activity = Activity()
    awaits_test: bool = False  #: it counts as running, but starts its first rank only at `Begin`
    is_stuck: bool = False  #: a process of its last rank cannot be killed, so no rank may start here
    process: str = ""  #: the session of its child, a rank or a spare; "": it has none
    parking: bool = False  #: its child is a spare, or about to be one
    resumes: bool = False  #: it was launched with --resume
    hang_s: float = 0.0  #: from --hang-timeout; 0: the policy decides
    hold_s: float = 0.0  #: how long it waits for a restart before it exits
    checkpoint_signal: str = ""
    borrowed: bool = False  #: it was a spare of the pool, and returns there
    gpus: list[int] = []
    seat: Seat = Seat()
    sizes: Sizes | None = None  #: None: the job's size never changes
    startup_s: float = 0.0  #: the longest that a rank of it took to have a `Session`; 0: none had one
    last_startup_s: float = 0.0  #: that of its latest rank, which may have begun in a warm Python
    level: LevelStatus | None = None  #: None: its launcher has given it no level, so it has the highest
    ruling: Ruling | None = None  #: by which it last suspended or killed its rank
    ruled_unix_s: float = 0.0
    uses_all_restarts: bool = False  #: the user has asked for `restarts_max`, whatever fails
    grace_s: float | None = None  #: between SIGTERM and SIGKILL, if the user has given that
    replaces_pid: int = 0  #: of the killed runner in whose place its launcher has started it
    # The agent sets these.
    id: str = ""
    pid: int = 0
    connected: bool = False
    gone: bool = False  #: its process has exited
    owner: Owner | None = None


class Roster(Message):
    """runner.roster: the launch that a runner belongs to, and its peers."""

    launch: str
    node: str  #: the runner's own
    attempt: Count = 0
    restarts: Count = 0
    peers: list[Peer] = []
    world_size: Count = 0  #: in this attempt; 0: the job's size never changes
    origin: Origin | None = None  #: on the runner's clock; None: it knows that already


class Begin(Message):
    """runner.begin: the node's test is over."""

    result: str
    is_fault: bool = False  #: fail the rank without starting it


class Park(Message):
    """runner.park: its rank has failed and will be recovered live, so make the warm process a spare now."""


class AwaitCheckpoint(Message):
    """runner.checkpoint: wait for the job's next checkpoint, or until the rank has written nothing lately."""

    next: bool = False
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 0.0
    signal: bool = False  #: first ask for one


class Look(Message):
    """runner.look: look for the script's checkpoints now. Its status then tells what it has found."""


class TakeStacks(Message):
    """runner.stacks: where the rank's Python processes are. The reply is a list of `Stack`."""


class Stack(Message):
    """The main thread of one process."""

    pid: int
    frames: list[str]  #: innermost first, such as "/home/ann/train.py:41 in load"; []: it did not answer
    state: str = ""  #: the kernel's letter
    is_rank: bool = False  #: unlike a loader's worker, or another child


class Stop(Message):
    """runner.stop: end the rank, for an attempt that is yet to start. The reply is a `Rendezvous`."""

    attempt: Count
    silent: list[str] = []  #: reply only once the runners of these nodes have suspended their ranks
    master: bool = False  #: rank 0 will run here
    grace_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 0.0  #: after SIGTERM; 0: SIGKILL at once
    #: If nobody has asked for it: why. The runner refuses if its rank has disproved that since this time.
    evidence: Evidence | None = None
    together_unix_s: float = 0.0


class Rendezvous(Message):
    """Where rank 0 of the next attempt will host its store."""

    host: str = ""
    port: _Port = 0


class Start(Message):
    """runner.start: run the command as this rank; with -1, stay idle."""

    roster: Roster
    rank: int
    rendezvous: Rendezvous
    resume: bool = False  #: wait for one of gridctl's checkpoints
    skips: list[int] | None = None  #: as in `Protection`; None: the command gets no `SKIP_STEPS`
    first_batch: FirstBatch | None = None
    lowering: Lowering | None = None  #: the job's last step down


def runner_of(spare: str) -> str:
    """Return the id of the runner that a spare of the pool gets when a job borrows it."""
    return f"r{spare}"


class End(Message):
    """runner.end: the job is over; exit with this status."""

    status: int
    why: str
    node_ranks: list[int] = []  #: of torchrun: the launchers that are left; []: unknown
    needs_person: bool = False  #: another start would end alike, and `why` says what to do instead
    doubts: list[str] = []  #: of a job that has finished: why it is not bit-identical
    diverged: str = ""  #: likewise, as in `Protection`


class PeerReport(msgspec.Struct, frozen=True):
    """What a runner tells the other runners."""

    runner: str
    state: str
    attempt: int
    epoch: int  #: the generation of its rank's `Session`; 0 without one
    end: End | None = None
    program: str = ""  #: `Seat.program` of the job's ranks; "": none is known to have a `Session`
    has_lost_spares: bool = False  #: other nodes have asked it, and no longer do
