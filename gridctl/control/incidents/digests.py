"""Gather a digest from the journal and the nodes."""

from collections import defaultdict

from msgspec.structs import replace

from gridagent.wire.rehearsal import is_rehearsal
from gridctl.common import job_losses
from gridctl.control.fleet.known import KnownFleet, replaced_nodes
from gridctl.control.incidents.job_notices import routine, severity_of
from gridctl.control.incidents.repairs import list_repairs
from gridctl.control.incidents.unattended import TAKE_UP_S, judge_now, out_of_service
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.job.dead_ranks import KINDS as STALLS
from gridctl.detect.job.silence import countdown
from gridctl.journal.handling import Recovery
from gridctl.journal.incidents import Incidents
from gridctl.journal.recoveries import LadderRecovery
from gridctl.model.display.digest import (
    BEGAN_AGAIN,
    ENDED,
    GAVE_UP,
    RECOVERED,
    RUNNING,
    Digest,
    NodeOut,
    Waiting,
)
from gridctl.model.fleet import Node
from gridctl.model.recovery import ladder
from gridctl.model.recovery.fixes import PERSON
from gridctl.model.recovery.sizes import SmallerSpan
from gridctl.model.runs import Incident
from gridctl.notify.digest import summary
from gridctl.runbook.fixes import fix_of_run

#: A node's fault may be decided this long before or after the stall that it has caused.
_DECIDED_WITHIN_S = 300.0
#: A stall that began this long before a digest's period explains no fault in it.
_STALL_MAX_S = 86400.0
_DUE_S = 5.0


def gather(
    fleet: KnownFleet,
    since_unix_s: float,
    until_unix_s: float,
    now_unix_s: float,
    job: str = "",
    tenant: str = "",
) -> Digest:
    """Return the digest of a period: of one job, of one tenant's jobs and nodes, or by default of all.

    Its sentences may name what is another tenant's: mask them before a tenant gets it.
    """
    incidents = fleet.state.incidents

    def is_chosen(about: Recovery | Incident) -> bool:
        return job in ("", about.job) and tenant in ("", about.tenant) and not is_rehearsal(about.job)

    handled = [*incidents.handling.recoveries, *_not_taken_up(fleet, since_unix_s, now_unix_s)]
    handled += _unjournaled(fleet, handled, since_unix_s, now_unix_s)
    recoveries = [
        recovery
        for recovery in _with_node_faults(fleet, handled, since_unix_s, now_unix_s)
        if since_unix_s <= recovery.t_unix_s < until_unix_s and is_chosen(recovery)
        if not _is_only_pause(recovery)
    ]
    recoveries.sort(key=lambda recovery: recovery.t_unix_s)
    faults = [
        fleet.state.fault_record(recovery) for recovery in recoveries if recovery.job and not recovery.is_swap
    ]
    other_faults = [recovery.entry() for recovery in recoveries if not recovery.job]
    swaps = [fleet.state.fault_record(recovery) for recovery in recoveries if recovery.is_swap]
    waiting = _waiting(
        fleet, list(filter(is_chosen, incidents.open())), now_unix_s, whole=not (job or tenant)
    )
    waiting = _with_stopped_runs(fleet, waiting, job, tenant)
    repairs = list_repairs(fleet, job, tenant)
    skipped = _skipped(fleet, since_unix_s, job, recoveries if tenant else None)
    smaller = _smaller(fleet, (since_unix_s, min(until_unix_s, now_unix_s)), job, tenant)
    slowdowns = [
        one.entry()
        for one in incidents.handling.slowdowns
        if since_unix_s <= one.t_unix_s < until_unix_s and is_chosen(one)
    ]
    remarked = fleet.state.remarks.by_job(since_unix_s, tenant)
    remarks = {name: found for name, found in remarked.items() if job in ("", name)}
    concerned = {name for recovery in recoveries for name in (recovery.node, *recovery.lost_nodes)}
    return Digest(
        since_unix_s=since_unix_s,
        until_unix_s=until_unix_s,
        summary=summary(faults, swaps, waiting, skipped, smaller, other_faults, repairs, slowdowns, remarks),
        remarks=remarks,
        slowdowns=slowdowns,
        smaller=smaller,
        skipped_steps=skipped,
        waiting=waiting,
        repairs=repairs,
        faults=faults,
        other_faults=other_faults,
        swaps=swaps,
        nodes_out=_nodes_out(fleet, concerned, job, tenant),
    )


def _is_only_pause(recovery: Recovery) -> bool:
    """Return whether it is a silence for which nothing was done. While it lasts, it is listed as waiting."""
    is_silence = recovery.fault is not None and recovery.fault.is_suspicion
    return is_silence and not recovery.rung and recovery.outcome in (RUNNING, ENDED)


def _nodes_out(fleet: KnownFleet, concerned: set[str], job: str, tenant: str) -> list[NodeOut]:
    """Return the nodes that are out of service. `concerned` are those of the digest's faults and swaps."""
    replaced = replaced_nodes(fleet)
    return [
        NodeOut(node=name, state=state, why=_why_out(node, state))
        for name, node in sorted(fleet.nodes.items())
        if (state := out_of_service(node))
        and name not in replaced
        and (not job or name in concerned)
        and (tenant in ("", node.tenant) or (name in concerned and not node.tenant))
    ]


def _skipped(
    fleet: KnownFleet, since_unix_s: float, job: str, tenants_recoveries: list[Recovery] | None
) -> dict[str, list[int]]:
    """Return the steps that jobs have skipped. A tenant sees only those of the jobs in its recoveries."""
    found = fleet.state.divergences.skips_by_job(since_unix_s)
    visible = (
        found.keys() if tenants_recoveries is None else {recovery.job for recovery in tenants_recoveries}
    )
    return {name: steps for name, steps in found.items() if name in visible and job in ("", name)}


def _smaller(fleet: KnownFleet, period: tuple[float, float], job: str, tenant: str) -> list[SmallerSpan]:
    sizes = fleet.state.sizes
    chosen = [name for name, owner in sizes.tenants.items() if job in ("", name) and tenant in ("", owner)]
    return [span for name in sorted(chosen) for span in sizes.spans(name, *period)]


def _why_out(node: Node, state: str) -> str:
    return node.status.cordon_reason if node.status and state != "unreachable" else node.error


def _not_taken_up(fleet: KnownFleet, since_unix_s: float, now_unix_s: float) -> list[Recovery]:
    """Return the stalls and deaths of jobs for which no recovery was begun."""
    incidents = fleet.state.incidents
    return [
        Recovery(
            t_unix_s=incident.opened_unix_s,
            incident=incident.id,
            job=incident.job,
            node=incident.node,
            what=incident.title,
            outcome=_outcome(fleet, incident, now_unix_s),
            is_taken_up=False,
            tenant=incident.tenant,
        )
        for incident in incidents.since(since_unix_s)
        if incident.kind in (JOB_DIED, *STALLS, *ladder.KINDS)
        and incident.job
        and not (incident.merged_into or _is_covered(incidents, incident))
    ]


def _unjournaled(
    fleet: KnownFleet, handled: list[Recovery], since_unix_s: float, now_unix_s: float
) -> list[Recovery]:
    """Return the faults that have ended a start of a launched job together with its controller."""
    if (job := fleet.home.job) is None:
        return []
    try:
        losses = list(job_losses.since(job, since_unix_s, now_unix_s, is_running=not fleet.read_only))
    except OSError:
        return []
    return [
        Recovery(
            t_unix_s=loss.t_unix_s,
            incident="",
            job=job.name,
            node="".join(loss.nodes[:1]),
            what=loss.what,
            outcome=ENDED if loss.repeated_s is None else BEGAN_AGAIN,
            lost_s=loss.repeated_s,
            lost_nodes=loss.nodes,
        )
        for loss in losses
        if not any(_tells_of(recovery, loss) for recovery in handled)
    ]


def _tells_of(recovery: Recovery, loss: job_losses.Loss) -> bool:
    is_meanwhile = abs(loss.t_unix_s - recovery.t_unix_s) < _DECIDED_WITHIN_S
    return is_meanwhile and not {recovery.node, *recovery.lost_nodes}.isdisjoint(loss.nodes)


def _with_node_faults(
    fleet: KnownFleet, handled: list[Recovery], since_unix_s: float, now_unix_s: float
) -> list[Recovery]:
    """Add the watchdog's faults of nodes. One that has stalled a job counts once, as that stall."""
    stalls: dict[str, list[Recovery]] = defaultdict(list)  # by incident, and by node
    for recovery in handled:
        if not recovery.is_swap and recovery.t_unix_s >= since_unix_s - _STALL_MAX_S:
            for name in {recovery.incident, recovery.node, *recovery.nodes, *recovery.lost_nodes}:
                stalls[name].append(recovery)
    marked: dict[int, Recovery] = {}
    added = []
    for fault in fleet.state.incidents.handling.node_faults:
        if fault.t_unix_s < since_unix_s - _DECIDED_WITHIN_S:
            continue
        caused = [*stalls[fault.incident], *(c for c in stalls[fault.node] if _is_meanwhile(c, fault))]
        if caused and fault.outcome != RECOVERED:
            marked[id(caused[0])] = replace(caused[0], is_node_fault=True)
        elif fault.rung:
            added.append(fault)
        else:
            outcome = _outcome(fleet, fleet.state.incident(fault.incident), now_unix_s)
            added.append(replace(fault, job="", outcome=outcome))
    return [*(marked.get(id(recovery), recovery) for recovery in handled), *added]


def _is_meanwhile(stall: Recovery, fault: Recovery) -> bool:
    until_unix_s = max(stall.t_unix_s, stall.headway_unix_s) + _DECIDED_WITHIN_S
    return stall.t_unix_s - _DECIDED_WITHIN_S <= fault.t_unix_s <= until_unix_s


def _with_stopped_runs(fleet: KnownFleet, waiting: list[Waiting], job: str, tenant: str) -> list[Waiting]:
    """Add the runs that `gridctl fix` leaves to a person, whatever the kind and state of their incident."""
    state, found = fleet.state, {one.incident: one for one in waiting}
    for run in map(state.run, state.unfinished_runs()):
        fix = fix_of_run(run)
        if fix.action != PERSON or run.gives_way or is_rehearsal(run.job):
            continue
        if job not in ("", run.job) or tenant not in ("", state.tenants.plans.get(run.plan, "")):
            continue
        if known := found.get(run.incident):
            found[run.incident] = replace(known, why=known.why or fix.line)
        else:
            found[run.incident] = Waiting(
                t_unix_s=run.started_unix_s,
                incident=run.incident,
                severity="warning",
                title=state.plan(run.plan).purpose,
                why=fix.line,
            )
    return list(found.values())


def _outcome(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> str:
    if incident.state == "open":
        return RUNNING if judge_now(fleet, incident, now_unix_s).is_quiet else GAVE_UP
    return GAVE_UP if incident.kind in (JOB_DIED, ladder.SCRIPT_FAILED) else ENDED


def _is_covered(incidents: Incidents, incident: Incident) -> bool:
    """Return whether a recovery of its job tells of it, as when the ranks of two nodes died together."""
    opened_unix_s = incident.opened_unix_s
    return incident.id in incidents.handling.by_incident or any(
        not recovery.is_swap
        and recovery.t_unix_s - TAKE_UP_S <= opened_unix_s
        and (recovery.outcome == RUNNING or opened_unix_s <= recovery.headway_unix_s)
        for recovery in incidents.handling.by_job.get(incident.job, ())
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
        if _awaits_progress(fleet, incident, now_unix_s) or _is_restart_due(fleet, incident, now_unix_s):
            continue
        cause = fleet.state.incidents.get(incident.part_of) if whole else None
        shown = cause if cause and cause.state == "open" and incident.id in cause.members else incident
        silence = _silence(fleet, shown)
        found[shown.id] = Waiting(
            t_unix_s=shown.opened_unix_s,
            incident=shown.id,
            severity=severity,
            # The incident may have begun with another fault, whose recovery has led to this silence.
            title=f"{shown.job} is stalled: {silence.fault.text}" if silence else shown.title,
            why=_countdown(fleet, shown, now_unix_s) or judged.why,
            acked_by=shown.acked_by,
            is_suspicion=_is_suspicion(fleet, shown, now_unix_s),
            silent_unix_s=silence.fault.since_unix_s if silence else 0.0,
        )
    return list(found.values())


def _silence(fleet: KnownFleet, incident: Incident) -> LadderRecovery | None:
    """Return the incident's recovery, if that has only reported a silence."""
    recovery = fleet.state.recoveries.open.get(incident.job)
    return recovery if recovery and recovery.incident == incident.id and recovery.is_only_reported else None


def _countdown(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> str:
    """Return what becomes of a silence that is only reported. The journal has the time that was left then."""
    if (recovery := _silence(fleet, incident)) is None:
        return ""
    text = countdown(recovery.fault, now_unix_s, is_armed=bool(fleet.policy.auto))
    return f"{text}; `gridctl fix {incident.job}` restarts it now"


def _awaits_progress(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> bool:
    """Return whether the job has its ranks again, and still has time to show that this has helped."""
    recovery = fleet.state.recoveries.open.get(incident.job)
    return bool(recovery and recovery.incident == incident.id and now_unix_s < recovery.progress_due_unix_s)


def _is_restart_due(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> bool:
    """Return whether a silence is restarted just now, so that a countdown would come too late."""
    if (recovery := _silence(fleet, incident)) is None:
        return False
    is_new = now_unix_s < recovery.began_unix_s + _DUE_S
    return bool(fleet.policy.auto) and is_new and 0 < recovery.fault.due_unix_s < now_unix_s + _DUE_S


def _is_suspicion(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> bool:
    if (recovery := fleet.state.recoveries.open.get(incident.job)) and recovery.incident == incident.id:
        return recovery.is_only_reported
    # Between one silence and the next, the stacks are taken.
    for last in fleet.state.incidents.handling.by_incident.get(incident.id, [])[-1:]:
        if _is_only_pause(last) and now_unix_s < last.headway_unix_s + TAKE_UP_S:
            return True
    case = fleet.state.divergences.open.get(incident.job)
    return bool(case and case.incident == incident.id and case.reported and not case.left)
