"""Whether the evidence suffices to restart, suspend, take back or end a job that nobody has asked to stop.

* Proof acts at once.
* Suspicion is reported at once, and acts late or never.
* What gridctl cannot see is neither: a job that makes progress is left alone.
"""

from gridagent.job.timeouts import AFTER_TIMEOUT_S, BLOCKED_S, SAMPLING_S, SILENCE_S
from gridagent.wire.rulings import PASSING_GROUNDS, Action, Evidence, Ground, Ruling, Wait

_BLOCKED_STEPS = 2
_DOUBLINGS_MAX = 10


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
    own_s = wait.collective_timeout_s and wait.collective_timeout_s + AFTER_TIMEOUT_S
    usual_s = own_s if own_s and wait.in_collective else max(own_s, SILENCE_S)
    return max(usual_s, wait.least_s) * 2.0 ** min(wait.repeats, _DOUBLINGS_MAX)


def blocked_after_s(step_s: float) -> float:
    """Return after how long without joint progress a job with such steps counts as blocked."""
    return max(BLOCKED_S, _BLOCKED_STEPS * step_s + SAMPLING_S)
