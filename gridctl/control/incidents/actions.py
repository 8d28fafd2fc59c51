"""Operator actions on an incident: note, link, ack, assign, close, reopen, merge.

Each writes one journal record, or none if it changes nothing, so actions are idempotent; closing a shared
cause also closes its members. They do not affect detection, which adds to an open incident and opens a new
one if all are closed.
"""

from collections.abc import Callable

from msgspec.structs import replace

from gridctl.errors import Refused
from gridctl.journal.incidents import incident_record
from gridctl.journal.state import JournalState
from gridctl.model.records import Audit, RecordData
from gridctl.model.runs import Incident, IncidentAction

#: Every reader of the journal reads whole records. Anything larger belongs in a linked file.
REASON_BYTES_MAX = 65_536
VALUE_CHARS_MAX = 2_000
VERDICTS = ("true_fault", "false_alarm", "unknown")


def apply_action(state: JournalState, name: str, verb: str, action: IncidentAction) -> Incident:
    """Apply an action and return the updated incident. Raises `Refused` without writing anything."""
    incident = state.incident(name)
    _check(verb, action)
    record = VERBS[verb](state, incident, action)
    if record is not None and verb in ("close", "merge"):
        _close_members(state, incident, verb, action)
    if record is not None:
        state.write(record)
    return state.incident(name)


def _close_members(state: JournalState, cause: Incident, verb: str, action: IncidentAction) -> None:
    """Close or merge the open members of a shared cause along with it: all of them, or none."""
    members = [member for member in map(state.incident, cause.members) if member.state == "open"]
    records = [VERBS[verb](state, member, action) for member in members if member.id != action.value]
    for record in filter(None, records):
        state.write(record)


def _check(verb: str, action: IncidentAction) -> None:
    if not action.who.strip():
        raise Refused("bad-request", f"{verb}: the operator's name is required")
    if not action.reason.strip():
        problem = "a note needs text" if verb == "note" else "a reason is needed (--reason)"
        raise Refused("not-confirmed", f"{problem}; it is recorded in the journal")
    if len(action.reason.encode()) > REASON_BYTES_MAX:
        text = f"the text exceeds the journal's limit of {REASON_BYTES_MAX} bytes: link a file instead"
        raise Refused("bad-request", text)
    if max(len(action.value), len(action.who)) > VALUE_CHARS_MAX:
        raise Refused("bad-request", f"{verb}: a name or URL may have at most {VALUE_CHARS_MAX} characters")


def _audit(verb: str, incident: Incident, action: IncidentAction) -> RecordData:
    return Audit(what=verb, incident=incident.id, who=action.who, reason=action.reason, value=action.value)


def _state_change(incident: Incident, action: IncidentAction, state: str, **more: str) -> RecordData:
    return replace(incident_record(incident, state), who=action.who, reason=action.reason, **more)


def _note(_: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    known = any((note["who"], note["reason"]) == (action.who, action.reason) for note in incident.notes)
    return None if known else _audit("note", incident, action)


def _link(_: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    web = action.value.startswith(("https://", "http://"))
    if not web or not action.value.isprintable() or " " in action.value:
        raise Refused("bad-request", f"invalid URL {action.value[:80]!a}; expected https://...")
    known = any(link["value"] == action.value for link in incident.links)
    return None if known else _audit("link", incident, action)


def _ack(state: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    # A repaired fault's alert still stands for the job that died of it.
    if incident.state != "open" and all(other.part_of != incident.id for other in state.incidents.open()):
        raise Refused("not-now", f"{incident.id} is closed: there is nothing to acknowledge")
    return None if incident.acked_by == action.who else _audit("ack", incident, action)


def _assign(_: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    if not action.value.strip():
        raise Refused("bad-request", "assign: an assignee is required")
    return None if incident.assigned_to == action.value else _audit("assign", incident, action)


def _close(state: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    """Close with a verdict. Works on a closed incident too, since the verdict is often known only later."""
    if action.value not in VERDICTS:
        raise Refused(
            "bad-request", f"invalid verdict {action.value[:40]!a}; choose from {', '.join(VERDICTS)}"
        )
    _refuse_unended(state, incident)
    same = incident.state == "closed" and incident.verdict == action.value
    return None if same else _state_change(incident, action, "closed", verdict=action.value)


def _reopen(_: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    return None if incident.state == "open" else _state_change(incident, action, "open")


def _merge(state: JournalState, incident: Incident, action: IncidentAction) -> RecordData | None:
    into = state.incident(action.value)
    if incident.merged_into == into.id:
        return None
    if incident.merged_into:
        where = f"{incident.id} is already merged into {incident.merged_into}"
        raise Refused("not-now", f"{where}; undo that with `gridctl incident reopen {incident.id}`")
    ancestor: Incident | None = into
    while ancestor is not None:
        if ancestor.id == incident.id:
            raise Refused(
                "bad-request", f"cannot merge into itself: {into.id} is {incident.id} or was merged into it"
            )
        ancestor = state.incidents.get(ancestor.merged_into)
    _refuse_unended(state, incident)
    return _state_change(incident, action, "closed", merged_into=into.id)


def _refuse_unended(state: JournalState, incident: Incident) -> None:
    if unended := sorted(set(state.unfinished_runs()).intersection(incident.runs)):
        run = unended[0]
        raise Refused("not-now", f"run {run} of {incident.id} has not ended: see `gridctl run show {run}`")


VERBS: dict[str, Callable[[JournalState, Incident, IncidentAction], RecordData | None]] = {
    "note": _note,
    "link": _link,
    "ack": _ack,
    "assign": _assign,
    "close": _close,
    "reopen": _reopen,
    "merge": _merge,
}
