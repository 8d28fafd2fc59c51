"""Messages about processes that must end soon, and about jobs that start again by themselves."""

from typing import Annotated, Literal

import msgspec

from gridagent.wire.message import Message

#: The variable that `--auto-resume` sets.
AUTO_RESUME = "GRIDAGENT_AUTO_RESUME"
#: The name of a Slurm job of the site's pool of spares begins so, and ends with its node's.
POOL_JOB = "gridctl-spare-"


class Preemption(Message):
    """Notice that a rank's process, or all that runs on a node, will be ended. Times are the node's."""

    why: str
    t_unix_s: float
    deadline_unix_s: float = 0.0  #: 0: unknown
    stopping: bool = False  #: all ranks of the job have it, or the controller has ordered them to stop


class Preempt(Message):
    """job.preempt.

    save  all ranks write a checkpoint at their next common boundary and train on -> `Saved`
    stop  they write it, if they take checkpoints, and end as on SIGTERM
    hold  a rank that has a signal by itself trains on for `wait_s`, so that it can be moved
    warn  print `why` to the job's log
    """

    action: Literal["save", "stop", "hold", "warn"]
    why: Annotated[str, msgspec.Meta(max_length=2000)] = ""
    name: Annotated[str, msgspec.Meta(max_length=64)] = ""  #: of a save: the same for all ranks, never reused
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=86_400)] = 0.0
    #: Of a save: the ranks stay at its boundary, until so long after it is written. A restart follows.
    pause_s: Annotated[float, msgspec.Meta(ge=0, le=600)] = 0.0


class Saved(Message):
    """A checkpoint that all ranks have written."""

    checkpoint: str
    step: int
    trouble: str = ""  #: why a tier besides this node's disk lacks this rank's part


class JobSlots(Message):
    """The slots that a job's present generation has on one node."""

    series: str
    epoch: int
    steps: list[tuple[int, list[int]]]  #: each rank of that node, also a dead one, and the steps of its slots


class StartAnswer(Message):
    """job.start: how the processes that have asked with these tokens begin."""

    tokens: list[str]
    how: Literal["resume", "fresh", "wait"]
    why: str = ""
