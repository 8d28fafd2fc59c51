"""How the process of a rank ended."""

from gridagent.wire.message import Message


class RankExit(Message):
    """The end of a process that held a rank. One that handed its rank over has none. Times are the node's."""

    job: str
    rank: int
    world_size: int
    session: str
    started_unix_s: float  #: when it took the rank
    #: When its end began: the signal, the exception, or else the exit. If nobody saw that, when it last ran.
    t_unix_s: float
    epoch: int = 0
    step: int = 0
    t_step_unix_s: float = 0.0  #: 0: it finished no step
    absent: list[int] = []  #: ranks that the job dropped when it shrank
    allocation: str = ""  #: Slurm's job
    how: str = "failed"  #: or finished, stopped (it was asked to end), requeued (by gridagent)
    signal: str = ""  #: the signal that ended or stopped it, e.g. "SIGKILL"
    code: int | None = None  #: its exit status; None: it died of a signal, or nobody saw the status
    detail: str = ""  #: the exception, or the reason for a stop or a requeue
    uid: int | None = None  #: of a user other than root and the agent's
    quorum: bool = False  #: its job takes quorum steps, and may have trained on without it
