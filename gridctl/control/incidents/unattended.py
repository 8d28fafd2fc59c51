"""Under auto = "unattended", judge whether gridctl handles an incident or a person must."""

from collections.abc import Collection
from typing import NamedTuple

from gridagent.wire.protection import SPIKE_STEPS
from gridctl.control.fleet.freezes import frozen_scopes
from gridctl.control.fleet.known import KnownFleet
from gridctl.control.fleet.polling.poller import PAUSE_S_MAX
from gridctl.detect.fleet.grouping import SILENT_HANG
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.job.dead_ranks import KINDS as STALLS
from gridctl.detect.job.dead_ranks import RANK_SILENT
from gridctl.journal.handling import Escalation, Handling, Recovery
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.display.digest import GAVE_UP, RECOVERED, RUNNING
from gridctl.model.fleet import JobIndex, Node, Rank, jobs_on
from gridctl.model.incident_kinds import OF_SILENCE
from gridctl.model.recovery import ladder
from gridctl.model.runs import Incident
from gridctl.runbook.divergence import is_only_divergence, may_roll_back

#: How long gridctl may take to begin. A stalled job's ranks wait for only ten minutes.
TAKE_UP_S = 60.0
HEADWAY_S = 900.0
#: A node's silence may be found this long after its ranks were replaced.
_SILENCE_LAG_S = 300.0
_OF_JOB = {*STALLS, ladder.JOB_FAILED, ladder.JOB_HUNG, ladder.NODE_LOST, SILENT_HANG}
_OF_JOB |= {"collective_timeout", "watchdog_stuck"}  # what the other ranks log meanwhile
#: Of a job's or a node's recoveries, only so many of the newest can matter.
_RECOVERIES_MAX = 50
#: Ranks report a bad loss within this time of the steps by which detection finds it.
_RANKS_REPORT_S = 10.0
#: Within this time even a controller that is behind polls a silent node again, and closes its incident.
_NEXT_POLL_S = 4 * PAUSE_S_MAX
_BACK = "the loss is as usual again"

HANDLED, EXPECTED, PERSON = "handled", "expected", "person"


class Judgement(NamedTuple):
    """Whose an incident is."""

    state: str = PERSON  #: EXPECTED: gridctl has not begun, but still has time to
    why: str = ""  #: what gridctl has done, or why it leaves it; "": it never was gridctl's
    since_unix_s: float = 0.0  #: when gridctl left it

    @property
    def is_quiet(self) -> bool:
        return self.state != PERSON


def judge_now(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> Judgement:
    """Judge an open or closed incident under the policy, the freezes and the nodes as they are now."""
    if not fleet.policy.unattended:
        return Judgement()
    found = _judge_unattended(fleet, incident, now_unix_s)
    return Judgement(EXPECTED) if _awaits_poll(fleet, incident, found, now_unix_s) else found


def _awaits_poll(fleet: KnownFleet, incident: Incident, found: Judgement, now_unix_s: float) -> bool:
    """A silent node is polled rarely. Nobody is woken for one of a launched job until it has failed anew."""
    if found.is_quiet or not fleet.home.job or not _Symptoms(incident).kinds <= OF_SILENCE:
        return False
    if (node := fleet.nodes.get(incident.node)) is None or not node.polled:
        return False
    due_unix_s = max(found.since_unix_s, _take_up_unix_s(fleet, incident))
    return node.failed_unix_s < due_unix_s and now_unix_s < due_unix_s + _NEXT_POLL_S


def _judge_unattended(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> Judgement:
    node, handling = fleet.nodes.get(incident.node), fleet.state.incidents.handling
    jobs = {incident.job} if incident.job else _jobs_of(node)
    if is_only_divergence(incident):
        return _of_divergence(fleet, incident, jobs, now_unix_s)
    if not jobs and (spare := _of_lost_spare(fleet, incident, now_unix_s)):
        return spare
    is_out = bool(node and out_of_service(node))
    has_run = any(fleet.state.run(run).state == "running" for run in incident.runs[-1:])
    found = judge(incident, handling, jobs, now_unix_s, is_out=is_out, has_run=has_run)
    if not found.is_quiet:
        # Its last status may show ranks that have since been moved. A job that lacks them pages by itself.
        has_left = fleet.home.job is not None and incident.node in fleet.role.lost_nodes()
        return (_of_lost_spare(fleet, incident, now_unix_s) if has_left else None) or found
    recoveries = _recoveries(incident, handling, ())
    nodes = {
        incident.node,
        *(recovery.node for recovery in recoveries if recovery.incident == incident.id),
    } - {""}
    for job in jobs | {
        recovery.job for recovery in recoveries if recovery.headway_unix_s >= incident.opened_unix_s
    }:
        if _is_held_back(fleet, job, nodes):
            return Judgement()
    return found


def _of_lost_spare(fleet: KnownFleet, incident: Incident, now_unix_s: float) -> Judgement | None:
    """A launched job owns no machine. One without a rank that has dropped out is nobody's to repair."""
    if not fleet.home.job or incident.id in fleet.state.incidents.handling.by_incident:
        return None
    if not _Symptoms(incident).kinds <= {*OF_SILENCE, RANK_SILENT}:
        return None
    if incident.node in fleet.role.lost_nodes() or incident.node not in fleet.nodes:
        return Judgement(HANDLED, f"{incident.node} has left the job; nobody is needed")
    return Judgement(EXPECTED) if now_unix_s < _take_up_unix_s(fleet, incident) else None


def _take_up_unix_s(fleet: KnownFleet, incident: Incident) -> float:
    """Return by when gridctl must have begun. The time before a blind controller found it does not count."""
    return fleet.state.incidents.handling.found_unix_s.get(incident.id, incident.opened_unix_s) + TAKE_UP_S


def _of_divergence(fleet: KnownFleet, incident: Incident, jobs: set[str], now_unix_s: float) -> Judgement:
    """A loss that has gone wrong is gridctl's until the repeated steps show that it needs a person."""
    divergences = fleet.state.divergences
    if incident.state == "closed":
        return Judgement(HANDLED, _BACK) if incident.id in divergences.over else Judgement()
    for name in sorted(jobs):
        job = JobIndex(fleet.nodes.values()).get(name)
        if job is None or not may_roll_back(fleet.policy, name) or _is_held_back(fleet, name, set()):
            continue
        case = divergences.open.get(name)
        if case and (why := case.left or case.reported):
            # Its own incident pages, and a node's about the same loss need not.
            is_own = case.incident == incident.id
            return Judgement(PERSON, why, case.changed_unix_s) if is_own else Judgement(HANDLED, why)
        if case:
            return Judgement(HANDLED, "gridctl goes back and repeats the steps; nobody is needed")
        is_watched = any(rank.protection.skips is not None for rank in job.ranks)
        is_new = now_unix_s - incident.opened_unix_s < _RANKS_REPORT_S
        if (is_watched and is_new) or any(map(_is_young, job.ranks)):
            return Judgement(EXPECTED)
    return Judgement()


def _is_young(rank: Rank) -> bool:
    """Return whether it is too early to say that the rank's loss stays bad."""
    bad = rank.protection.bad_loss
    return bad is not None and rank.step < bad.step + 2 * SPIKE_STEPS


class _Symptoms:
    """What an incident's findings say is wrong."""

    def __init__(self, incident: Incident) -> None:
        findings = [
            f for f in incident.findings if f.get("type") == "finding" and f.get("severity") != "info"
        ]
        self.kinds = {incident.kind, *(str(found.get("kind")) for found in findings)}
        self.of_job = bool(self.kinds & _OF_JOB)
        self.is_lost = bool(self.kinds & OF_SILENCE) and incident.kind not in _OF_JOB
        explained = _OF_JOB | OF_SILENCE
        self.is_hardware = not self.kinds <= explained  # or a drain: only leaving the node cures it
        self.node_faults = [
            f.get("kind") for f in findings if f.get("fault") == "node" and f.get("kind") not in explained
        ]


def judge(
    incident: Incident,
    handling: Handling,
    jobs: Collection[str],
    now_unix_s: float,
    *,
    is_out: bool,
    has_run: bool = False,
) -> Judgement:
    """Judge an incident of armed `jobs`. Pure.

    Args:
        is_out: Its node is out of service.
        has_run: One of its runs is still running. After a recovery, that run compares the job's next steps.
    """
    symptoms = _Symptoms(incident)
    recoveries = _since_last_symptom(incident, symptoms, handling, jobs)
    tried_unix_s = max((recovery.tried_unix_s for recovery in recoveries), default=0.0)
    for left in (handling.gave_up.get(incident.id), handling.asked.get(incident.id)):
        if left and left.t_unix_s >= tried_unix_s:
            return _left(left)
    if _is_for_people(incident, symptoms) or any(recovery.person for recovery in recoveries):
        return Judgement()
    latest = list(
        {
            recovery.job: recovery for recovery in recoveries if _can_cure(recovery, incident, symptoms)
        }.values()
    )
    refused = handling.refused.get(incident.id)
    if found := _by_recoveries(latest, refused, now_unix_s) or _by_result(incident, symptoms, latest, is_out):
        return found
    if has_run and latest and all(recovery.outcome == RECOVERED for recovery in latest):
        return Judgement(HANDLED, describe(latest[-1]))
    if incident.state == "closed" or not (jobs or latest):
        return Judgement()
    # The ladder may still take up what a swap was refused for.
    if refused and refused.t_unix_s >= tried_unix_s and symptoms.is_hardware and not symptoms.of_job:
        return _left(refused)
    return _while_waiting(incident, handling, jobs, refused, now_unix_s)


def _is_for_people(incident: Incident, symptoms: _Symptoms) -> bool:
    """Return whether gridctl never handles such an incident."""
    if incident.reopened_by or incident.members or symptoms.kinds & {JOB_DIED, ladder.SCRIPT_FAILED}:
        return True
    moves = incident.kind == NODE_DRAINED or incident.decision.get("decision") == "swap_now"
    return symptoms.is_hardware and not moves


def _since_last_symptom(
    incident: Incident, symptoms: _Symptoms, handling: Handling, jobs: Collection[str]
) -> list[Recovery]:
    lag_s = _SILENCE_LAG_S if symptoms.is_lost and not symptoms.is_hardware else 0.0
    from_unix_s = handling.symptom_unix_s.get(incident.id, 0.0) - lag_s
    recoveries = _recoveries(incident, handling, jobs if symptoms.of_job else ())
    about = [recovery for recovery in recoveries if _is_about(recovery, incident, from_unix_s)]
    own = [recovery for recovery in about if recovery.incident == incident.id]
    if incident.state == "closed" and incident.kind == ladder.JOB_FAILED and own:
        # A restarted job may fail again before this incident has closed. That failure has its own incident.
        return own if own[-1].outcome == RECOVERED and not symptoms.is_hardware else about
    return about


def _can_cure(recovery: Recovery, incident: Incident, symptoms: _Symptoms) -> bool:
    """Return False for another node's recovery, which does nothing about a faulty or lost one."""
    if recovery.incident == incident.id or not (symptoms.is_hardware or symptoms.is_lost):
        return True
    return incident.node in recovery.nodes and (symptoms.is_hardware or recovery.is_loss)


def _is_about(recovery: Recovery, incident: Incident, from_unix_s: float) -> bool:
    """Return whether a recovery was under way between the incident's last symptom and its close."""
    if incident.state == "closed" and recovery.incident == incident.id:
        return True
    if incident.state == "closed" and recovery.t_unix_s > incident.closed_unix_s:
        return False
    return recovery.outcome == RUNNING or recovery.headway_unix_s >= from_unix_s


def _by_recoveries(latest: list[Recovery], refused: Escalation | None, now_unix_s: float) -> Judgement | None:
    """Judge by the recoveries that have failed or are running; None if all have ended well."""
    for recovery in latest:
        if recovery.outcome == GAVE_UP:
            why = (
                refused.why if refused else f"gridctl has given up on {recovery.job}: see {recovery.incident}"
            )
            return Judgement(PERSON, why, recovery.headway_unix_s)
        if recovery.outcome == RUNNING and now_unix_s >= recovery.headway_unix_s + HEADWAY_S:
            why = f"gridctl has made no headway with {recovery.job} for {HEADWAY_S / 60:.0f} minutes"
            return Judgement(PERSON, why, recovery.headway_unix_s + HEADWAY_S)
    return next((Judgement(HANDLED, describe(c)) for c in latest if c.outcome == RUNNING), None)


def _by_result(
    incident: Incident, symptoms: _Symptoms, ended: list[Recovery], is_out: bool
) -> Judgement | None:
    """Judge by the recoveries that have ended well; None if there are none, or more is to be done."""
    if not ended:
        return None
    # The end of a recovery closes its incident, and with it a fault of the node that was found meanwhile.
    if symptoms.node_faults and ended[-1].by_ladder and not is_out:
        why = f"{incident.node} is still in service after {symptoms.node_faults[-1]}"
        return Judgement(PERSON, why, ended[-1].headway_unix_s)
    if incident.state != "closed":
        if incident.kind in (*STALLS, NODE_DRAINED):  # these close by themselves once they are over
            return None
        if symptoms.is_hardware and not is_out:  # restarted in place
            return None
        if (symptoms.is_hardware or symptoms.is_lost) and any(c.outcome != RECOVERED for c in ended):
            return None
    return Judgement(HANDLED, describe(ended[-1]))


def _while_waiting(
    incident: Incident,
    handling: Handling,
    jobs: Collection[str],
    refused: Escalation | None,
    now_unix_s: float,
) -> Judgement:
    """Give gridctl time to begin. A job has one run at a time, so that counts from the end of its last."""
    busy = [c for job in jobs for c in handling.by_job.get(job, [])[-1:]]
    times = [now_unix_s if recovery.outcome == RUNNING else recovery.headway_unix_s for recovery in busy]
    symptom_unix_s = handling.symptom_unix_s.get(incident.id, 0.0)
    # Symptoms that keep coming must not put the page off for ever.
    last_unix_s = max(
        [incident.opened_unix_s, *(c.headway_unix_s for c in _recoveries(incident, handling, ()))]
    )
    due_unix_s = min(max([symptom_unix_s, *times]) + TAKE_UP_S, last_unix_s + HEADWAY_S)
    if now_unix_s < due_unix_s:
        return Judgement(EXPECTED)
    return Judgement(PERSON, refused.why if refused else "gridctl has not taken it up", due_unix_s)


def describe(recovery: Recovery) -> str:
    """Return what gridctl does or did, in a line."""
    how = f" ({recovery.rung})" if recovery.rung else ""
    if recovery.outcome == RUNNING:
        return f"gridctl is handling it{how}; nobody is needed"
    return f"gridctl has handled it{how}" if recovery.outcome == RECOVERED else "no recovery was needed"


def out_of_service(node: Node) -> str:
    """Return quarantined, unreachable or cordoned; "" for a node that is in service."""
    if node.status and node.status.quarantined:
        return "quarantined"
    if node.polled and not node.reachable:
        return "unreachable"
    return "cordoned" if node.status and node.status.cordoned else ""


def _left(left: Escalation) -> Judgement:
    return Judgement(PERSON, left.why or "gridctl has given up", left.t_unix_s)


def _recoveries(incident: Incident, handling: Handling, jobs: Collection[str]) -> list[Recovery]:
    """Return those of the incident, of its node, and the recoveries of `jobs`; by their last attempt."""
    own = handling.by_incident.get(incident.id, [])[-_RECOVERIES_MAX:]
    if incident.node:
        own += [c for c in handling.by_node.get(incident.node, [])[-_RECOVERIES_MAX:] if _fits(c, incident)]
    own += [c for job in jobs for c in handling.by_job.get(job, [])[-_RECOVERIES_MAX:] if not c.is_swap]
    return sorted(own, key=lambda recovery: recovery.tried_unix_s)


def _fits(recovery: Recovery, incident: Incident) -> bool:
    return incident.job in ("", recovery.job)


def _jobs_of(node: Node | None) -> set[str]:
    runners = node.status.runners if node and node.status else []
    return (jobs_on(node) if node else set()) | {runner.job for runner in runners if runner.rank >= 0}


def _is_held_back(fleet: KnownFleet, job: str, nodes: set[str]) -> bool:
    state = fleet.state
    return bool(
        fleet.read_only
        or fleet.files.config_error
        or state.damage
        or state.rollout.why_not_armed(fleet.policy, job, nodes)
        or frozen_scopes(state, job, map(fleet.nodes.get, nodes))
    )
