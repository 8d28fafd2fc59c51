"""Tell whether gridctl's own code in the ranks could have caused a job's failure. Pure.

Before the script is blamed for such a failure, the job runs one level lower.
"""

import signal
from collections.abc import Iterable, Sequence

from gridagent.wire.levels import CHECKPOINT, LIVE, RESTART, LevelReport, Lowering
from gridagent.wire.runner import Failure, RunnerStatus
from gridctl.detect.job.typos import TYPOS
from gridctl.model.recovery.ladder import Fault

#: With these a `Session` tells a script that it is used wrongly.
_MISUSE = ("SessionError", "StateError")
_CRASHES = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGILL, signal.SIGFPE)


def lowering_for(
    row: Sequence[Fault], runners: Iterable[RunnerStatus], *, has_checkpoint: bool, needs_evidence: bool
) -> Lowering | None:
    """Return the step down that would tell gridctl's fault from the script's; None if it cannot be ours.

    Args:
        row: The failures for which the job would be given up, the newest last.
        runners: Those of the job's ranks.
        has_checkpoint: The job has one of gridctl's, which the level `restart` could not load.
        needs_evidence: The user's limit of restarts is reached, so a mere possibility is not enough.
    """
    fault = row[-1]
    ranks = [runner for runner in runners if runner.level and fault.rank in (-1, runner.rank)]
    for runner in ranks:
        assert runner.level is not None
        report = runner.level.report
        has_evidence = _points_to_agent(runner.failure, report)
        if report.loaded == LIVE and (
            has_evidence or not (needs_evidence or _is_typo(fault, runner.failure))
        ):
            return _step_down(CHECKPOINT, row)
        # The level `restart` may cost the job all that it has learnt, so it takes more than a possibility.
        is_cheap = not (has_checkpoint or needs_evidence) and _may_be_session(fault, runner.failure, report)
        if report.loaded == CHECKPOINT and (is_cheap or (has_evidence and not _is_misuse(runner.failure))):
            return _step_down(RESTART, row)
    return None


def _step_down(level: str, row: Sequence[Fault]) -> Lowering:
    step = max(fault.step for fault in row)
    return Lowering(level=level, why=row[0].text, step=step, ran_s=max(fault.ran_s for fault in row))


def _points_to_agent(failure: Failure | None, report: LevelReport) -> bool:
    return report.is_busy or bool(failure and failure.is_from_agent)


def _error_type(failure: Failure | None) -> str:
    return failure.text.partition(":")[0].rpartition(".")[2] if failure else ""


def _is_typo(fault: Fault, failure: Failure | None) -> bool:
    return _error_type(failure) in TYPOS and not fault.has_trained


def _is_misuse(failure: Failure | None) -> bool:
    return _error_type(failure) in _MISUSE


def _may_be_session(fault: Fault, failure: Failure | None, report: LevelReport) -> bool:
    """Return whether the code of a `Session` was at work when the rank failed, or may have been."""
    if failure and failure.is_through_agent:
        return not _is_misuse(failure)
    has_no_traceback = fault.kind in ("hang", "status") or -fault.status in _CRASHES
    return report.has_session and has_no_traceback
