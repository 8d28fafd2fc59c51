"""Decide whether a job may be restarted, suspended, taken back or ended without anybody having asked. Pure.

Launcher, leader, runner and controller all ask `rule`, and the controller journals what it has answered.

* Proof acts at once.
* Suspicion is reported at once, and acts late or never.
* What gridctl cannot see is neither: a job that makes progress is left alone.
"""

import enum

from gridagent.wire.message import Message

#: A job counts as blocked once its ranks have not got on together for this long, or for two of its steps.
BLOCKED_S = 10.0
_BLOCKED_STEPS = 2
#: Progress is sampled each second.
_SAMPLING_S = 2.0
#: The wait for a silent job that has no timeout of its own. It is torch's default for gloo.
SILENCE_S = 1800.0
#: By then a job's own timeout has ended its ranks, with a better message than ours.
_AFTER_TIMEOUT_S = 15.0
_DOUBLINGS_MAX = 10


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


def rule(action: Action, evidence: Evidence) -> Ruling:
    """Return whether to act now. Ask again, with fresh evidence, at the moment of acting."""
    ground = evidence.ground
    why_not = ""
    if evidence.has_progressed and ground in PASSING_GROUNDS:
        why_not = "the job has made progress meanwhile"
    elif ground is Ground.UNHEARD and not evidence.is_blocked:
        why_not = "the job is not blocked"
    elif ground is Ground.HIGH_LOSS and not evidence.is_allowed:
        why_not = "the weights are finite, and a loss may rise by plan"
    elif ground is Ground.SLOWNESS and not evidence.is_allowed:
        why_not = "the job makes progress, and cannot save before a restart"
    elif evidence.wait:
        return _rule_on_silence(action, evidence, evidence.wait)
    return Ruling(action, evidence, not why_not, why_not)


def _rule_on_silence(action: Action, evidence: Evidence, wait: Wait) -> Ruling:
    if not wait.given_s and wait.is_finishing:
        return Ruling(action, evidence, False, "the other ranks have finished, and this may be its last work")
    if not (wait.given_s or wait.can_restart):
        return Ruling(action, evidence, False, "the job has no restart left")
    if (left_s := wait_s(wait) - wait.seen_s) >= 0:
        return Ruling(action, evidence, False, "the job may go on by itself", left_s)
    return Ruling(action, evidence, True)


def wait_s(wait: Wait) -> float:
    """Return for how long a job may be silent before it is restarted."""
    if wait.given_s:
        return max(wait.given_s, wait.least_s)
    own_s = wait.collective_timeout_s and wait.collective_timeout_s + _AFTER_TIMEOUT_S
    usual_s = own_s if own_s and wait.in_collective else max(own_s, SILENCE_S)
    return max(usual_s, wait.least_s) * 2.0 ** min(wait.repeats, _DOUBLINGS_MAX)


def blocked_after_s(step_s: float) -> float:
    """Return after how long without joint progress a job with such steps counts as blocked."""
    return max(BLOCKED_S, _BLOCKED_STEPS * step_s + _SAMPLING_S)
