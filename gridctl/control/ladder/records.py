"""Journal a recovery and its incident. Every function that writes raises `Refused` on a journal error."""

from typing import Any

import msgspec

from gridctl.detect.fleet.grouping import SILENT_HANG
from gridctl.detect.job.dead_ranks import KINDS as STALLS
from gridctl.journal.state import JournalState, close_incident, open_incident
from gridctl.model import topics
from gridctl.model.display.digest import CUT_SHORT
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Decision, Finding
from gridctl.model.records import DecisionRecord, FindingRecord, Note
from gridctl.model.recovery import ladder
from gridctl.model.recovery.ladder import Fault, LadderEvent
from gridctl.model.recovery.pool import REPEATED_CRASHES
from gridctl.model.runs import Incident

_KINDS = {"lost": ladder.NODE_LOST, "stopped": ladder.JOB_HUNG, "hang": ladder.JOB_HUNG}
_RULE = "job.ladder"


def begin(state: JournalState, job: str, fault: Fault) -> None:
    """Begin a recovery, in the incident of the job's stall if one is open."""
    own = [i for i in state.incidents.open() if i.job == job]
    stalls = [i for i in own if i.kind in (*STALLS, *ladder.KINDS)]
    if stalls:
        incident = min(stalls, key=lambda found: found.node != fault.node).id
    else:
        hangs = (i.id for i in own if i.kind == SILENT_HANG and i.opened_unix_s >= fault.since_unix_s)
        incident = next(hangs, state.new_id("i"))
        kind = _KINDS.get(fault.kind, ladder.JOB_FAILED)
        node = fault.node if fault.kind == "lost" else ""
        open_incident(state, incident, kind, node, job, f"{job} is stalled: {fault.text}")
        _find(state, incident, kind, node, job, [fault.text])
    _note(state, incident, job, fault.node, fault.text, LadderEvent(event="trouble", trouble=fault))


def add_stacks(state: JournalState, job: str, lines: list[str]) -> None:
    """Add the stacks of the job's processes to the findings of its open recovery."""
    incident = state.incident(state.recoveries.open[job].incident)
    _find(state, incident.id, ladder.JOB_HUNG, incident.node, job, lines, ladder.STACKS_RULE)


def note(state: JournalState, job: str, event: str, text: str, **more: Any) -> None:
    """Journal an event of the job's open recovery. `more` holds further fields of the `LadderEvent`."""
    recovery = state.recoveries.open[job]
    _note(state, recovery.incident, job, recovery.fault.node, text, LadderEvent(event=event, **more))


def end(
    state: JournalState, job: str, event: str, text: str, closing: tuple[str, str] | None, **more: Any
) -> None:
    """End the job's open recovery with an event. `closing` is the reason and topic that close its incident.

    The event comes last. If the disk or the leader fails before it, the recovery is open, and is ended again.
    """
    if closing:
        close_incident(state, state.recoveries.open[job].incident, *closing)
    note(state, job, event, text, **more)


def end_by_stop(state: JournalState, job: str) -> None:
    """End the recovery and the stalls of a job that was stopped: nothing waits for them any more."""
    recovery = state.recoveries.open.get(job)
    if recovery and recovery.gave_up:
        return  # its cause still needs a person
    why = f"{job}: the job has ended"
    if recovery and recovery.is_only_reported:
        note_silence_cut_short(state, job)
    for incident in list(state.incidents.open()):
        if incident.job == job and incident.kind in (*STALLS, *ladder.KINDS):
            close_incident(state, incident.id, why, topics.JOB_ENDED)
    if recovery:
        note(state, job, "ended", why)  # last, for the reason that `end` gives


def is_left_to_detection(incident: Incident) -> bool:
    """Return whether an incident that the ladder opened has become that of a missing rank.

    Detection, and not the ladder, then reports the job's end.
    """
    return incident.kind not in ladder.KINDS and any(f.get("kind") in ladder.KINDS for f in incident.findings)


def give_up(
    state: JournalState, job: str, why: list[str], *, by_script: bool = False, status: int = 0, code: str = ""
) -> None:
    """Leave the job to a person. Its incident gets a kind that does not close when the ranks exit.

    Args:
        state: The journal's state.
        job: The job, which must have an open recovery.
        why: At least two lines: the fault, then the reason for giving up.
        by_script: Whether the script is to blame.
        status: The exit status with which the job's processes are to be ended; 0 leaves them waiting.
        code: `NO_RUNG` if the job is given up only for as long as no rung is possible.
    """
    recovery = state.recoveries.open[job]
    kind = ladder.SCRIPT_FAILED if by_script else _KINDS.get(recovery.fault.kind, ladder.JOB_FAILED)
    title = f"the script of {job} fails" if by_script else f"{job} cannot be recovered"
    node = state.incident(recovery.incident).node
    open_incident(state, recovery.incident, kind, node, job, f"{title}: {why[0]}")
    _find(state, recovery.incident, kind, node, job, why)
    note(state, job, "gave-up", why[1], status=status, code=code)


def blame(state: JournalState, job: str, node: str, why: str) -> None:
    """Journal that a node is at fault, which counts towards its quarantine."""
    key = ["crashes", job, node, state.recoveries.open[job].fault.since_unix_s]
    if tuple(key) not in state.journaled_keys:
        decision = Decision(
            t_unix_s=state.clock.unix_s(),
            node=node,
            device="node",
            kind=REPEATED_CRASHES,
            severity="critical",
            action="drain_and_diagnose",
            when="now",
            why=[why],
            rule=_RULE,
            decision="quarantine",
        )
        state.write(DecisionRecord.of(decision, incident=state.recoveries.open[job].incident, key=key))


def _find(
    state: JournalState, incident: str, kind: str, node: str, job: str, why: list[str], rule: str = _RULE
) -> None:
    found = Finding(
        t_unix_s=state.clock.unix_s(),
        node=node,
        device="node",
        kind=kind,
        severity="critical",
        action=RECOVER,
        why=why,
        rule=rule,
        layer="progress",
        fault="app" if kind == ladder.SCRIPT_FAILED else "unknown",
        job=job,
    )
    state.write(FindingRecord.of(found, incident=incident))


def _note(state: JournalState, incident: str, job: str, node: str, text: str, event: LadderEvent) -> None:
    state.write(Note(incident=incident, job=job, node=node, text=text, ladder=msgspec.to_builtins(event)))


def note_silence_cut_short(state: JournalState, job: str) -> None:
    """Journal the cost of a silence during which the job was stopped. It may have been no hang."""
    recovery = state.recoveries.open[job]
    lost_s = round(max(0.0, state.clock.unix_s() - recovery.fault.since_unix_s), 1)
    text = f"{CUT_SHORT}: {recovery.fault.text}"
    state.write(Note(incident=recovery.incident, job=job, text=text, slowed_lost_s=lost_s))
