"""The checks of a restart's steps. Pure."""

from gridctl.runbook.engine.checks import Check, Context, Problem


def _started(context: Context) -> Problem | None:
    calls = [call for call, value in zip(context.step.calls, context.values, strict=True) if value is None]
    if not calls:
        return None
    return Problem(
        "job-lost", f"a runner on {calls[0].node} did not start: `{context.plan.command}` tries again"
    )


def settled(context: Context, *, final: bool) -> Problem | None:
    """Fail the run whose ranks were not all stopped. Another restart can begin from any such state."""
    why = context.failure.text if context.failure else "a runner did not answer"
    return Problem("step-failed", f"{why}; some ranks may be stopped: `{context.plan.command}` tries again")


CHECKS: dict[str, Check] = {"started": _started}
