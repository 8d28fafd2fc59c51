"""The one function that runner, pod, leader and controller ask what becomes of their job."""

from gridagent.job import ending, fence
from gridagent.job.decision import GO_ON, Decision, Verdict
from gridagent.job.evidence import rule
from gridagent.job.view import JobView
from gridagent.wire.rulings import Action


def decide(view: JobView, now_s: float) -> Decision:
    """Return what the caller must do now. Ask again whenever the view or the time has changed.

    A process that has a successor is fenced first, since it must not decide the job's end.
    An end then comes before a suspension, which would otherwise never be over.
    """
    return (
        fence.if_replaced(view, now_s)
        or ending.if_over(view, now_s)
        or fence.if_cut_off(view, now_s)
        or _if_faulty(view)
        or GO_ON
    )


def _if_faulty(view: JobView) -> Decision | None:
    if view.fault is None:
        return None
    ruling = rule(Action.RESTART, view.fault)
    return Decision(Verdict.RESTART if ruling.acts else Verdict.GO_ON, why=ruling.why_not, ruling=ruling)
