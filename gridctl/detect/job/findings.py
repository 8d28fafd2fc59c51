"""The findings about a job's pace and loss. None of them moves a rank."""

from msgspec.structs import replace

from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding
from gridctl.model.runs import Run

STRAGGLER, STRAGGLER_RULE = "straggler", "progress.straggler"
STEPS_DIFFER = "steps_differ"
STRAGGLER_CLEARED = Cleared(STRAGGLER, "node", "progress")


def straggler_finding(t_s: float, node: str, why: str) -> Finding:
    """Return the finding about a node whose rank holds a job back."""
    return Finding(
        t_unix_s=t_s,
        node=node,
        device="node",
        kind=STRAGGLER,
        severity="warning",
        action="isolate_suspect_rank",
        when="after_job",
        why=[why],
        rule=STRAGGLER_RULE,
        layer="progress",
        fault="unknown",
    )


def job_warning(t_s: float, job: str, why: str, *, kind: str, rule: str) -> Finding:
    """Return a finding about a job's progress that blames no node, and only warns."""
    return Finding(
        t_unix_s=t_s,
        node="",
        device="node",
        job=job,
        kind=kind,
        severity="warning",
        action="observe",
        why=[why],
        rule=rule,
        layer="progress",
        fault="unknown",
    )


def steps_differ_finding(t_s: float, run: Run, *, severity: str) -> Finding:
    """Return the finding that a job trains on from another state than it had before its rollback."""
    why = f"{run.job} is NOT bit-identical after run {run.id}: {run.repeats_text}"
    warning = job_warning(t_s, run.job, why, kind=STEPS_DIFFER, rule="progress.steps-differ")
    return replace(warning, severity=severity)
