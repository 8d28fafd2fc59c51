"""What is known of a job at one moment. Each process fills in the parts that it can see.

Times that end in `_s` are lengths, or moments on the monotonic clock of the process that asks.
"""

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gridagent.job.timeouts import FENCE_S
from gridagent.wire.heartbeats import Member, Stop
from gridagent.wire.rulings import Evidence
from gridagent.wire.runner import FolderNews, Peer, PeerReport


class State(enum.StrEnum):
    """The state of a runner with restarts."""

    RUNNING = "running"  #: its rank runs, waits for its node's test, or is suspended
    IDLE = "idle"  #: it has no rank, and may keep a spare parked
    FAILED = "failed"  #: its rank has failed, and it waits for the controller
    STOPPED = "stopped"  #: its rank was stopped for a restart
    FINISHED = "finished"  #: its rank has exited with status 0
    CANCELLED = "cancelled"  #: it has received a terminating signal
    ENDED = "ended"  #: the job is over, as the controller, a peer or its own rank has said


class Launcher(enum.Enum):
    """What has started a runner."""

    GRIDCTL = enum.auto()
    POD = enum.auto()
    OTHER = enum.auto()


class Cause(enum.Enum):
    """Why a job is given up."""

    SCRIPT = enum.auto()  #: it would fail again
    NO_RECOVERY = enum.auto()  #: no spare, node or controller is there to recover or start it
    NEEDS_PERSON = enum.auto()
    TOLD_TO_LEAVE = enum.auto()  #: as by a preemption
    CANCELLED = enum.auto()  #: its launcher or scheduler has ended it


# ------------------------------------------------------------------------------------------------- any runner


@dataclass(frozen=True, kw_only=True)
class Cancel:
    """A terminating signal that a runner has received."""

    signal: int
    has_rank: bool  #: the runner still answers for a rank, which has not moved away
    is_unfinished: bool  #: that rank has not run to its end
    rank_status: int | None = None  #: with which that rank has exited since
    resumes: bool = False  #: the signal asks a job with --auto-resume to stop
    is_in_grace_time: bool = False  #: Slurm preempts the job, and ranks elsewhere still write a checkpoint


# ------------------------------------------------------------------------------------- a runner with restarts


@dataclass
class PeerContact:
    """What a runner knows of one peer."""

    peer: Peer
    vouched_s: float  #: when we sent the last query that the peer answered without being ahead of us
    report: PeerReport | None = None
    silent_unix_s: float = 0.0  #: since when it has not answered
    excused: bool = False

    def is_ahead(self, own: PeerReport) -> bool:
        """Return whether the job has gone on without the process of the runner `own`."""
        theirs = self.report
        return theirs is not None and (theirs.attempt, theirs.epoch) > (own.attempt, own.epoch)

    def has_lapsed(self, now_s: float) -> bool:
        """Return whether this peer may by now be training with a successor of our process."""
        without_rank = (State.IDLE, State.FINISHED, State.CANCELLED, State.ENDED)
        has_left = self.report is not None and self.report.state in without_rank
        return not (self.excused or has_left) and now_s - self.vouched_s > FENCE_S


class RankFailure(NamedTuple):
    """How a runner's rank has failed."""

    status: int
    is_from_outside: bool  #: it was killed or has lost a peer, so that nothing speaks against its script


@dataclass(frozen=True, kw_only=True)
class OwnRunner:
    """A runner with restarts, and the witnesses that vouch for its rank."""

    report: PeerReport  #: what it tells its peers
    hold_s: float  #: how long it waits for a restart
    launcher: Launcher = Launcher.OTHER
    in_state_s: float = 0.0
    has_rank: bool = True
    has_process: bool = True  #: a rank or a spare
    failure: RankFailure | None = None
    is_blocked: bool = False  #: its rank has long not got on with the others
    is_suspended: bool = False
    suspended_s: float = 0.0
    has_agent: bool = True
    has_roster: bool = True  #: a controller has seen all ranks of the job
    is_borrowed: bool = False
    has_served: bool = False  #: a restart or a live move has made use of it
    peers: Sequence[PeerContact] = ()
    alone_s: float = 0.0  #: for how long no peer has answered
    is_on_only_node: bool = False  #: its node has all ranks
    folder: FolderNews | None = None  #: None outside `gridctl launch`


# ------------------------------------------------------------------------------------- a job without restarts


class RankEnd(NamedTuple):
    """The exit of a rank's newest process."""

    status: int
    heard_s: float
    is_recoverable: bool = False  #: the other ranks wait for a replacement


@dataclass(frozen=True, kw_only=True)
class OneRank:
    """The rank for which a launcher's worker answers, wherever it runs."""

    end: RankEnd | None  #: None while it has a process
    hold_s: float  #: how long the other ranks wait for its replacement
    has_trained: bool = True
    is_silent: bool = False  #: `end` is only assumed. Its node may be dead, which can be recovered
    is_adopted: bool = False  #: the job has shrunk, and another rank does its work
    is_quorum: bool = False  #: the job trains on without it
    others_status: int | None = None  #: with which another rank has ended for good
    others_alive_s: float = 0.0  #: when another rank was last known to run
    are_others_dead: bool = False


@dataclass(frozen=True, kw_only=True)
class AllRanks:
    """What a task or a pod has heard of all ranks, where no controller tells it the job's end."""

    world_size: int
    ends: Mapping[int, RankEnd]
    alive_s: float  #: when some rank was last known to run
    silent_s: float  #: so long after that, none is waited for
    delay_s: float  #: within which it hears that a rank has a new process
    is_quorum: bool = False  #: the job can finish without a minority of its ranks
    #: It hears only of the exits that end the job, and not of each.
    hears_only_last_exit: bool = False
    own_failure: int = 0  #: the status of the last rank that has failed in this task
    #: For each other pod, when it last answered. A task sees a shared file, and needs no majority.
    answered_s: Sequence[float] = ()


@dataclass(frozen=True, kw_only=True)
class PodRank:
    """The rank of a runner in a pod."""

    newest_generation: int  #: in which any pod has seen this rank
    outdated_s: float  #: for how long that has been newer than the generation of its process


@dataclass(frozen=True, kw_only=True)
class Pod:
    """The main process of a pod."""

    signal: int = 0  #: that has told it to end
    has_runners: bool = True
    runner_statuses: Sequence[int] | None = None  #: None without restarts, where they do not know the job's


# ------------------------------------------------------------------------------------------ `gridctl launch`


@dataclass(frozen=True, kw_only=True)
class LostBatchNode:
    """The node that ran Slurm's batch script. srun and the job's log went with it."""

    name: str
    silent_s: float
    has_finished: bool = False  #: all its ranks have
    has_controller: bool = True  #: a controller answers, and has said the following
    is_heard: bool = False  #: it has only lost the folder
    may_yet_save: bool = False  #: a recovery is under way, after which the job could save
    may_train: bool = True  #: it has a rank that is not known to be lost


@dataclass(frozen=True, kw_only=True)
class Nodes:
    """What the leader sees in the launchers' heartbeats."""

    live: Sequence[Member]
    world_size: int
    #: Those that were lost, or have left, since the job was last protected.
    unreplaced: Sequence[Member] = ()
    #: Those that are lost, with the length of their silence, while a controller runs.
    lost: Sequence[tuple[Member, float]] = ()
    is_protected: bool = True  #: a controller would recover the job
    without_ranks_s: float = 0.0  #: for how long no runner has had a rank
    may_lack_node: bool = False  #: some node has not been heard since a rank has failed
    stop_request: str = ""  #: who has asked the job to stop, and why
    host: str = ""  #: the node that keeps the folder, if the others cannot see it
    told_alone: Sequence[str] = ()  #: the nodes that have got a signal, while others go on
    nodes_min: int = 0  #: below so many, the job saves while it still has all ranks; 0: it never does
    batch_node: LostBatchNode | None = None


@dataclass(frozen=True, kw_only=True)
class OwnNode:
    """A launcher whose runners have all exited."""

    member: Member
    folder: str = ""
    is_superseded: bool = False  #: the job has been started again without it
    is_told_alone: bool = False
    lost_host: Stop | None = None  #: the order that it has given itself, for lack of the folder
    leaderless_s: float = 0.0


@dataclass(frozen=True, kw_only=True)
class SilentHost:
    """The node that keeps the job's folder, as another node sees it."""

    name: str
    silent_s: float
    has_bucket: bool  #: another node can take over
    has_ranks: bool  #: the node that asks
    is_blocked: bool


# ----------------------------------------------------------------------------------------------- a controller


@dataclass(frozen=True, kw_only=True)
class Watched:
    """What a controller has learnt from the agents."""

    has_finished: bool = False  #: all ranks have exited with status 0
    is_cancelled: bool = False  #: its launcher or scheduler has ended it
    may_yet_save: bool = False  #: a rank delays its termination signal to write a checkpoint


@dataclass(frozen=True, kw_only=True)
class JobView:
    """All that one process knows of a job. A part that it cannot see is None."""

    ordered: Stop | None = None  #: an end that has been decided already, here or elsewhere
    is_waiting_for_rank: bool = False  #: the asker's own process may be a rank that is yet to exit
    cancel: Cancel | None = None
    runner: OwnRunner | None = None
    rank: OneRank | None = None
    ranks: AllRanks | None = None
    pod_rank: PodRank | None = None
    pod: Pod | None = None
    nodes: Nodes | None = None
    own_node: OwnNode | None = None
    host: SilentHost | None = None
    watched: Watched | None = None
    fault: Evidence | None = None  #: why the job does not train
    given_up_status: int = 0  #: from `status_for`, once no recovery will bring the job back
