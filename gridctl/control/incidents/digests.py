"""Gather a digest from the journal and the nodes."""

import msgspec

from gridagent.wire.rehearsal import is_rehearsal
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.incidents.job_notices import routine, severity_of
from gridctl.control.incidents.unattended import TAKE_UP_S, judge_now, out_of_service
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.job.dead_ranks import KINDS as STALLS
from gridctl.journal.handling import Course
from gridctl.journal.incidents import Incidents
from gridctl.model.display.digest import ENDED, GAVE_UP, RUNNING, Digest, Entry, NodeOut, Waiting
from gridctl.model.fleet import Node
from gridctl.model.recovery import ladder
from gridctl.model.runs import Incident
from gridctl.model.security.masking import foreign_jobs, masked
from gridctl.notify.digest import summary


def gather(
    fleet: KnownFleet,
    since_unix_s: float,
    until_unix_s: float,
    now_unix_s: float,
    job: str = "",
    tenant: str = "",
) -> Digest:
    """Return the digest of a period: of one job, of one tenant's jobs and nodes, or by default of all."""
    incidents = fleet.state.incidents

    def is_chosen(about: Course | Incident) -> bool:
        return job in ("", about.job) and tenant in ("", about.tenant) and not is_rehearsal(about.job)

    courses = [
        course
        for course in (*incidents.handling.courses, *_not_taken_up(fleet, since_unix_s, now_unix_s))
        if since_unix_s <= course.t_unix_s < until_unix_s and is_chosen(course)
    ]
    courses.sort(key=lambda course: course.t_unix_s)
    faults: list[Entry] = [course.entry() for course in courses if not course.is_swap]
    swaps = [course.entry() for course in courses if course.is_swap]
    waiting = _waiting(
        fleet, list(filter(is_chosen, incidents.open())), now_unix_s, whole=not (job or tenant)
    )
    concerned = {course.node for course in courses}
    out = [
        NodeOut(node=name, state=state, why=_why_out(node, state))
        for name, node in sorted(fleet.nodes.items())
        if (state := out_of_service(node))
        and (not job or name in concerned)
        and (tenant in ("", node.tenant) or (name in concerned and not node.tenant))
    ]
    skipped = _skipped(fleet, since_unix_s, job, courses if tenant else None)
    digest = Digest(
        since_unix_s=since_unix_s,
        until_unix_s=until_unix_s,
        summary=summary(faults, swaps, waiting, skipped),
        skipped_steps=skipped,
        waiting=waiting,
        faults=faults,
        swaps=swaps,
        nodes_out=out,
    )
    if not tenant:
        return digest
    # Also jobs that have ended: a cordon's reason may still name one.
    known = incidents.handling.courses
    foreign = {c.job for c in known if c.tenant != tenant} - {c.job for c in known if c.tenant == tenant}
    foreign = (foreign - fleet.nodes.keys()) | foreign_jobs(fleet.nodes, tenant)
    return msgspec.convert(masked(msgspec.to_builtins(digest), foreign.__contains__), Digest)


def _skipped(
    fleet: KnownFleet, since_unix_s: float, job: str, tenants_courses: list[Course] | None
) -> dict[str, list[int]]:
    """Return the steps that jobs have skipped. A tenant sees only those of the jobs in its courses."""
    found = fleet.state.divergences.skips_by_job(since_unix_s)
    visible = found.keys() if tenants_courses is None else {course.job for course in tenants_courses}
    return {name: steps for name, steps in found.items() if name in visible and job in ("", name)}


def _why_out(node: Node, state: str) -> str:
    return node.status.cordon_reason if node.status and state != "unreachable" else node.error


def _not_taken_up(fleet: KnownFleet, since_unix_s: float, now_unix_s: float) -> list[Course]:
    """Return the stalls and deaths of jobs for which no recovery was begun."""
    incidents = fleet.state.incidents
    return [
        Course(
            t_unix_s=incident.opened_unix_s,
            incident=incident.id,
            job=incident.job,
            node=incident.node,
            what=incident.title,
            outcome=_outcome(fleet, incident, now_unix_s),
            tenant=incident.tenant,
        )
        for incident in incidents.since(since_unix_s)
        if incident.kind in (JOB_DIED, *STALLS, *ladder.KINDS)
        and incident.job
        and not (incident.merged_into or _is_covered(incidents, incident))
    ]


def _outcome(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> str:
    if incident.state == "open":
        return RUNNING if judge_now(fleet, incident, now_unix_s).is_quiet else GAVE_UP
    return GAVE_UP if incident.kind in (JOB_DIED, ladder.SCRIPT_FAILED) else ENDED


def _is_covered(incidents: Incidents, incident: Incident) -> bool:
    """Return whether a recovery of its job tells of it, as when the ranks of two nodes died together."""
    opened_unix_s = incident.opened_unix_s
    return incident.id in incidents.handling.by_incident or any(
        not course.is_swap
        and course.t_unix_s - TAKE_UP_S <= opened_unix_s
        and (course.outcome == RUNNING or opened_unix_s <= course.headway_unix_s)
        for course in incidents.handling.by_job.get(incident.job, ())
    )


def _waiting(
    fleet: KnownFleet, incidents: list[Incident], now_unix_s: float, *, whole: bool
) -> list[Waiting]:
    """Return those that need a person. For the `whole` fleet, a shared cause stands for its members."""
    found: dict[str, Waiting] = {}
    for incident in incidents:
        judged, severity = judge_now(fleet, incident, now_unix_s), severity_of(incident)
        if judged.is_quiet or incident.members or incident.kind == "manual" or routine(incident, now_unix_s):
            continue
        cause = fleet.state.incidents.get(incident.part_of) if whole else None
        shown = cause if cause and cause.state == "open" and incident.id in cause.members else incident
        found[shown.id] = Waiting(
            t_unix_s=shown.opened_unix_s,
            incident=shown.id,
            severity=severity,
            title=shown.title,
            why=judged.why,
            acked_by=shown.acked_by,
        )
    return list(found.values())
