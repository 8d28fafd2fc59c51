"""The evidence for an action that nobody has asked for, and the ruling of `job/evidence.py` on it."""

import enum

from gridagent.wire.message import Message


class Action(enum.StrEnum):
    """What would be done to the job."""

    RESTART = "restart"  #: or replace some of its ranks
    SUSPEND = "suspend"
    ROLL_BACK = "roll back"
    END = "end"


class Ground(enum.StrEnum):
    """Why."""

    EXIT = "exit"  #: a rank has exited, or has given up on a peer
    STOPPED = "stopped"  #: a signal has stopped a rank's process
    HARDWARE = "hardware"
    DEADLOCK = "deadlock"  #: all ranks wait in collectives that do not match
    BAD_STATE = "bad state"  #: weights are not finite, or repeated steps differ
    REPLACED = "replaced"  #: the job has gone on without this process
    WANTED = "wanted"  #: a signal, a drain or a range of sizes asks for it
    UNHEARD = "unheard"  #: a node is not heard, which is proof only if the job is blocked
    SILENCE = "silence"  #: no rank makes progress
    HIGH_LOSS = "high loss"
    SLOWNESS = "slowness"


#: The job's progress disproves these.
PASSING_GROUNDS = (Ground.STOPPED, Ground.DEADLOCK, Ground.UNHEARD, Ground.SILENCE)


class Wait(Message):
    """What the wait for a silent job depends on."""

    seen_s: float  #: for how long all ranks were seen to be silent; a time without sight does not count
    given_s: float = 0.0  #: the user's timeout; 0: none
    collective_timeout_s: float = 0.0  #: the job's own; 0: unknown
    in_collective: bool = False  #: some rank is, so that this timeout runs
    least_s: float = 0.0  #: by the job's steps, its earlier pauses, and whether it uses a CPU
    repeats: int = 0  #: how often it was restarted from the same stacks
    is_finishing: bool = False  #: other ranks have exited well
    can_restart: bool = True


class Evidence(Message):
    """What is known when an action is due."""

    ground: Ground
    text: str
    has_progressed: bool = False  #: since this evidence was first gathered
    is_blocked: bool = False  #: of `UNHEARD`
    is_allowed: bool = False  #: of `HIGH_LOSS`: the policy asks for it. Of `SLOWNESS`: it loses no step
    wait: Wait | None = None  #: of `SILENCE`


class Ruling(Message):
    """The answer, with all that it rests on."""

    action: Action
    evidence: Evidence
    acts: bool
    why_not: str = ""
    due_in_s: float | None = None  #: it acts then, unless the job goes on; None: now, or never

    @property
    def text(self) -> str:
        verdict = self.action if self.acts else f"do not {self.action}, since {self.why_not}"
        return f"{verdict} ({self.evidence.ground}): {self.evidence.text}"
