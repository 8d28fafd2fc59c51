"""Operator actions on an incident: note, link, ack, assign, close, reopen, merge.

Each writes one journal record, or none if it changes nothing, so actions are idempotent. They do not affect
detection, which adds to an open incident and opens a new one if all are closed.
"""

from collections.abc import Callable
from typing import Any

from gridctl.errors import Refused
from gridctl.journal.state import JournalState
from gridctl.model.runs import Act, Incident

#: Every reader of the journal reads whole records. Anything larger belongs in a linked file.
REASON_BYTES_MAX = 65_536
VALUE_CHARS_MAX = 2_000
VERDICTS = ("true_fault", "false_alarm", "unknown")

_Record = tuple[str, dict[str, Any]]


def act(ledger: JournalState, name: str, verb: str, its: Act) -> Incident:
    """Apply an action and return the updated incident. Raises `Refused` without writing anything."""
    incident = ledger.incident(name)
    _check(verb, its)
    record = VERBS[verb](ledger, incident, its)
    if record is not None:
        ledger.append(*record)
    return ledger.incident(name)


def _check(verb: str, its: Act) -> None:
    if not its.who.strip():
        raise Refused("bad-request", f"{verb}: the operator's name is required")
    if not its.reason.strip():
        lacks = "a note needs text" if verb == "note" else "a reason is needed (--reason)"
        raise Refused("not-confirmed", f"{lacks}; it is recorded in the journal")
    if len(its.reason.encode()) > REASON_BYTES_MAX:
        text = f"the text exceeds the journal's limit of {REASON_BYTES_MAX} bytes: link a file instead"
        raise Refused("bad-request", text)
    if max(len(its.value), len(its.who)) > VALUE_CHARS_MAX:
        raise Refused("bad-request", f"{verb}: a name or URL may have at most {VALUE_CHARS_MAX} characters")


def _audit(verb: str, incident: Incident, its: Act) -> _Record:
    fields = {"who": its.who, "reason": its.reason, "value": its.value}
    return "audit", {"what": verb, "incident": incident.id, **fields}


def _changed(incident: Incident, its: Act, state: str, **more: str) -> _Record:
    about = {"incident": incident.id, "state": state, "kind": incident.kind, "node": incident.node}
    fields = {"title": incident.title, "who": its.who, "reason": its.reason}
    return "incident", {**about, "job": incident.job, **fields, **more}


def _note(_: JournalState, incident: Incident, its: Act) -> _Record | None:
    known = any((note["who"], note["reason"]) == (its.who, its.reason) for note in incident.notes)
    return None if known else _audit("note", incident, its)


def _link(_: JournalState, incident: Incident, its: Act) -> _Record | None:
    web = its.value.startswith(("https://", "http://"))
    if not web or not its.value.isprintable() or " " in its.value:
        raise Refused("bad-request", f"invalid URL {its.value[:80]!a}; expected https://...")
    known = any(link["value"] == its.value for link in incident.links)
    return None if known else _audit("link", incident, its)


def _ack(_: JournalState, incident: Incident, its: Act) -> _Record | None:
    if incident.state != "open":
        raise Refused("not-now", f"{incident.id} is closed: there is nothing to acknowledge")
    return None if incident.acked_by == its.who else _audit("ack", incident, its)


def _assign(_: JournalState, incident: Incident, its: Act) -> _Record | None:
    if not its.value.strip():
        raise Refused("bad-request", "assign: an assignee is required")
    return None if incident.assigned_to == its.value else _audit("assign", incident, its)


def _close(ledger: JournalState, incident: Incident, its: Act) -> _Record | None:
    """Close with a verdict. Works on a closed incident too, since the verdict is often known only later."""
    if its.value not in VERDICTS:
        raise Refused("bad-request", f"invalid verdict {its.value[:40]!a}; choose from {', '.join(VERDICTS)}")
    _refuse_unended(ledger, incident)
    same = incident.state == "closed" and incident.verdict == its.value
    return None if same else _changed(incident, its, "closed", verdict=its.value)


def _reopen(_: JournalState, incident: Incident, its: Act) -> _Record | None:
    return None if incident.state == "open" else _changed(incident, its, "open")


def _merge(ledger: JournalState, incident: Incident, its: Act) -> _Record | None:
    into = ledger.incident(its.value)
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
        ancestor = ledger.incidents.get(ancestor.merged_into)
    _refuse_unended(ledger, incident)
    return _changed(incident, its, "closed", merged_into=into.id)


def _refuse_unended(ledger: JournalState, incident: Incident) -> None:
    if unended := sorted(set(ledger.unended()).intersection(incident.runs)):
        run = unended[0]
        raise Refused("not-now", f"run {run} of {incident.id} has not ended: see `gridctl run show {run}`")


VERBS: dict[str, Callable[[JournalState, Incident, Act], _Record | None]] = {
    "note": _note,
    "link": _link,
    "ack": _ack,
    "assign": _assign,
    "close": _close,
    "reopen": _reopen,
    "merge": _merge,
}
