"""The lines with which a command's page opens while a job is stalled, dead or at risk."""

import time
from collections.abc import Collection, Iterable

from gridctl.cli.output import STALLED
from gridctl.model.fleet import Job
from gridctl.model.recovery.fixes import NOTHING, Stall
from gridctl.model.runs import Incident

_LISTED_MAX = 3


def stall_facts(stalls: Iterable[Stall]) -> list[tuple[str, object]]:
    """Return two facts for each job: its countdown and cause, and what to do."""
    return [
        fact
        for stall in stalls
        for fact in ((STALLED, stall.headline(time.time())), ("recommended", stall.fix.line))
    ]


def risk_facts(
    jobs: Iterable[Job], incidents: Iterable[Incident], stalled: Collection[str]
) -> list[tuple[str, object]]:
    """Return two facts for each open incident that needs action for a job which is not `stalled`."""
    by_name = {job.name: job for job in jobs if job.name not in stalled}
    found = [
        (job, incident.title, fix.line)
        for incident in incidents
        if (fix := incident.fix) and fix.action != NOTHING and (job := by_name.get(fix.job or incident.job))
    ]
    found.sort(key=lambda one: not one[0].ended)
    facts: list[tuple[str, object]] = []
    for job, title, line in found[:_LISTED_MAX]:
        facts += [("STOPPED" if job.ended else "AT RISK", f"{job.name}: {title}"), ("recommended", line)]
    if more := found[_LISTED_MAX:]:
        facts.append(("also", f"{len(more)} more: gridctl incidents"))
    return facts
