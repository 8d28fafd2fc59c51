"""What the launchers of `gridctl launch` tell each other, through the job's folder."""

import msgspec

from gridagent.wire.rulings import Ruling
from gridagent.wire.runner import End


class Stop(msgspec.Struct, frozen=True):
    """The leader's order to end all ranks, and the job's status then."""

    status: int
    why: str
    ruling: Ruling | None = None  #: None: the job has ended by itself, or a person has ended it
    unheard: list[str] = []  #: the nodes that the leader took for lost


class RunnerExit(msgspec.Struct, frozen=True):
    """How a runner has ended."""

    status: int
    has_finished: bool  #: its rank has run the script to its end
    was_signalled: bool
    never_started: bool = False  #: it was to run a rank, and could not; no controller knows of it
    end: End | None = None  #: its order to end, if that has news for the job's last line

    @property
    def advice(self) -> str:
        """Why the job has ended and what to do, if only a person can make it go on."""
        return self.end.why if self.end and self.end.needs_person else ""


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """starts/N/nodes/NAME: one launcher's heartbeat."""

    name: str
    position: int
    index: int | None = None
    slurm_node: str = ""
    beat: int = 0
    url: str = ""  #: of its agent
    agent_problem: str = ""  #: why its agent does not stay up
    busy: int = 0  #: runners that have a rank, or are starting
    idle: int = 0
    finished: int = 0  #: the number of its ranks, once they have all exited with status 0
    sound: int = 0  #: ranks that run freely, or have finished
    pauses_of: int = 0  #: if one of them may be pausing: the job's number of ranks
    has_roster: bool = False  #: a controller has told its runners that it has seen all ranks
    attempt: int = 0  #: the newest in which it has started a rank
    cut_short_attempt: int | None = None  #: see `launch/runners.py`
    exits: list[RunnerExit] = []
    failure: tuple[float, int] | None = None  #: time and status of the first rank that waits after failing
    is_suspended: bool = False  #: a runner has suspended its rank, which is blocked and cut off
    signal: int = 0  #: that has told this launcher to end
    stop: Stop | None = None  #: the order that it has followed, for the next leader
    has_left: bool = False  #: it has exited alone

    @property
    def is_done(self) -> bool:
        return not (self.busy or self.idle)

    @property
    def is_spare(self) -> bool:
        return bool(self.idle) and not self.busy

    @property
    def is_blocked(self) -> bool:
        """Whether it has no rank, or one that is known not to train."""
        return not self.busy or self.failure is not None or self.is_suspended
