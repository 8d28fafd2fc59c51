"""Fold the journal into incidents, each with a timeline of its findings, decisions, plans and runs."""

import zlib
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from gridagent.common.journal import Record
from gridagent.common.plural import plural
from gridctl.detect.fleet.grouping import Index
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.liveness.conditions import DISK_FULL
from gridctl.journal.handling import Handling
from gridctl.model import topics
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.health.actions import RECOVER
from gridctl.model.maintenance import TICKETS
from gridctl.model.plans import Plan
from gridctl.model.records import (
    Audit,
    DecisionRecord,
    Detection,
    EvidenceAudit,
    FindingRecord,
    GateRecord,
    IncidentRecord,
    LeaseRecord,
    NoticeRecord,
    PhaseNote,
    PlanRecord,
    RecordData,
    RunRecord,
    StepRecord,
    given,
    parse,
)
from gridctl.model.recovery.protection import PROTECTION_LOST
from gridctl.model.runs import Incident, TimelineEntry

#: Timeline wording of an operator's action, by the audit record's `what`.
ACTION_TEXTS = {
    "note": "added a note",
    "link": "linked",
    "ack": "acknowledged it",
    "assign": "assigned it to",
}
_DAY_S = 86400.0


class Incidents:
    """All incidents of a journal, oldest first.

    Those closed more than a day ago are compressed: as objects, a year of a large fleet takes 400 MB.
    """

    def __init__(self) -> None:
        self.index = Index()
        self.handling = Handling()
        self._names: list[str] = []
        self._journaled_unix_s: list[float] = []  #: of `_names`
        self._recent: dict[str, Incident] = {}
        self._packed: dict[str, bytes] = {}
        self._packed_unix_s = 0.0

    def all(self, newest: int = 0) -> list[Incident]:
        """Return all incidents, or only the last `newest` if that is not 0."""
        return list(filter(None, map(self.get, self._names[-newest:])))

    def since(self, t_unix_s: float) -> list[Incident]:
        """Return the incidents that were journaled since then."""
        return list(filter(None, map(self.get, self._names[bisect_left(self._journaled_unix_s, t_unix_s) :])))

    def recent(self, now_unix_s: float) -> list[Incident]:
        """Return the incidents that are open or were closed within the last day."""
        return [incident for incident in self._recent.values() if not _closed_long_ago(incident, now_unix_s)]

    def open(self) -> list[Incident]:
        """Return the open incidents."""
        return [incident for incident in self._recent.values() if incident.state == "open"]

    def get(self, incident: str) -> Incident | None:
        if packed := self._packed.get(incident):
            return msgspec.json.decode(zlib.decompress(packed), type=Incident)
        return self._recent.get(incident)

    def open_on(self, node: str, job: str = "") -> Incident | None:
        """Return the node's most pressing open incident of a fault, unless it is of another job."""
        return _most_pressing([i for i in self.index.open_on(node, job) if i.kind != DISK_FULL])

    def open_for(self, node: str, job: str) -> Incident | None:
        """Return the open incident to which a plan that moves `job` off `node` belongs."""
        found = (i for i in self._open() if i.kind not in (JOB_DIED, DISK_FULL))  # no move cures these
        drains = [i for i in self.open() if job and (i.kind, i.node) == (NODE_DRAINED, node)]
        return _most_pressing(drains + [i for i in found if i.node == node and i.job in ("", job)])

    def abandoned(self, now_unix_s: float, plans: Mapping[str, Plan]) -> list[Incident]:
        """Return the open manual incidents whose plans all expired without being applied."""
        return [
            incident
            for incident in self._open()
            if incident.kind == "manual"
            and not (incident.runs or incident.reopened_by)
            and all(plans[plan].expires_unix_s <= now_unix_s for plan in incident.plans if plan in plans)
        ]

    def _open(self) -> Iterator[Incident]:
        return (
            incident
            for incident in reversed(self._recent.values())
            if incident.state == "open" and incident.kind not in TICKETS
        )

    def take(self, record: Record, parsed: RecordData | None = None) -> None:
        """Fold in one record, which the caller may have `parsed`. Records without an incident are ignored."""
        if not (name := record.data.get("incident")):
            return
        data = parsed or parse(record.kind, record.data)
        if (incident := self.get(name)) is None:
            if not isinstance(data, IncidentRecord):
                return
            incident = self._put(_opened(name, data, record.t_unix_s))
            self._names.append(name)
            self._journaled_unix_s.append(record.t_unix_s)
        changes = _changes(incident, data, record)
        moment = TimelineEntry(
            t_unix_s=data.happened_unix_s(record.t_unix_s),
            kind=record.kind,
            topic=topics.topic_of(data),
            what=_describe(data) or record.kind,
            seq=record.seq,
        )
        timeline = sorted([*incident.timeline, moment], key=lambda moment: (moment.t_unix_s, moment.seq))
        now = self._put(replace(incident, timeline=timeline, **changes))
        self.handling.take(data, record.t_unix_s, now)
        self._merged(name, incident.merged_into, now.merged_into)
        joins = data.member if isinstance(data, IncidentRecord) else None
        if member := self.get(joins or ""):
            joined = replace(moment, what=f"part of {name}, a shared cause: {now.title}")
            now = self._put(replace(member, part_of=name, timeline=[*member.timeline, joined]))
        cause = self.get(now.part_of)
        if cause and now.acked_by and not cause.acked_by and (record.data.get("what") == "ack" or joins):
            self._put(replace(cause, acked_by=now.acked_by))  # the page named the member
        if abs(record.t_unix_s - self._packed_unix_s) > _DAY_S:
            self._pack(record.t_unix_s)

    def _put(self, incident: Incident) -> Incident:
        self._packed.pop(incident.id, None)
        self._recent[incident.id] = incident
        self.index.put(incident)
        return incident

    def _pack(self, now_unix_s: float) -> None:
        self._packed_unix_s = now_unix_s
        for name in [
            name for name, incident in self._recent.items() if _closed_long_ago(incident, now_unix_s)
        ]:
            self._packed[name] = zlib.compress(msgspec.json.encode(self._recent.pop(name)), 1)

    def _merged(self, name: str, before: str, now: str) -> None:
        """Update the `merged` lists of the incidents that `name` has left and joined."""
        for other, belongs in ((before, False), (now, True)):
            if before != now and (parent := self.get(other)):
                parts = [part for part in parent.merged if part != name] + ([name] if belongs else [])
                self._put(replace(parent, merged=parts))


def incident_record(incident: Incident, state: str) -> IncidentRecord:
    """Return a record that puts an incident into this state, and otherwise repeats it."""
    record = IncidentRecord(incident=incident.id, state=state, kind=incident.kind, title=incident.title)
    return replace(record, node=incident.node, job=incident.job, lacks=incident.lacks or None)


def _most_pressing(incidents: list[Incident]) -> Incident | None:
    """Return the first that has a decision, or else the first."""
    return next((incident for incident in incidents if incident.decision), next(iter(incidents), None))


def _closed_long_ago(incident: Incident, now_unix_s: float) -> bool:
    return incident.state == "closed" and now_unix_s - incident.closed_unix_s >= _DAY_S


def _opened(name: str, data: IncidentRecord, t_unix_s: float) -> Incident:
    return Incident(
        id=name,
        kind=data.kind,
        state="open",
        title=data.title,
        node=given(data.node),
        job=data.job or "",
        opened_unix_s=data.happened_unix_s(t_unix_s),
        tenant=data.tenant or "",
        like=data.like or "",
        page_unix_s=data.page_unix_s or 0.0,
        lacks=_lacks(data),
    )


def _lacks(data: IncidentRecord) -> list[str]:
    return topics.lacks_of(data) if data.kind == PROTECTION_LOST else []


def _changes(incident: Incident, data: RecordData, record: Record) -> dict[str, Any]:
    match data:
        case IncidentRecord():
            return _state(incident, data, record.t_unix_s) | _membership(incident, data)
        case FindingRecord():
            return {"findings": [*incident.findings, record.data]}
        case DecisionRecord(type="decision" | "choice"):
            return {data.type: record.data}
        case PlanRecord():
            return {"plans": [*incident.plans, data.plan["id"]], "job": incident.job or data.plan["job"]}
        case EvidenceAudit():
            others = [found for found in incident.evidence if found["id"] != data.id]
            return {"evidence": [*others, {**record.data, "t_unix_s": record.t_unix_s}]}
        case Audit(what=_):
            return _operator_changes(incident, data, record.t_unix_s)
        case RunRecord() if data.run not in incident.runs:
            return {"runs": [*incident.runs, data.run]}
    return {}


def _membership(cause: Incident, data: IncidentRecord) -> dict[str, Any]:
    if data.member is None or data.member in cause.members:
        return {}
    nodes = sorted({*cause.nodes, given(data.member_node)} - {""})
    return {"members": [*cause.members, data.member], "nodes": nodes}


def _state(incident: Incident, data: IncidentRecord, t_unix_s: float) -> dict[str, Any]:
    """Return the changes for a state record. Closing again keeps the first time; reopening clears the ack."""
    if data.state == "closed":
        given = {"verdict": data.verdict, "merged_into": data.merged_into}
        fields = {name: value for name, value in given.items() if value is not None}
        since_unix_s = incident.closed_unix_s or t_unix_s
        return {"state": "closed", "closed_unix_s": since_unix_s, "reopened_by": "", **fields}
    fresh = {"verdict": "", "merged_into": "", "acked_by": "", "reopened_by": data.who or ""}
    return {
        "state": "open",
        "closed_unix_s": 0.0,
        "kind": data.kind,
        "node": incident.node or data.node or "",
        "title": data.title,
        "lacks": _lacks(data),
        "part_of": incident.part_of if data.follows is None else data.follows,
        **(fresh if incident.state == "closed" or data.unhandled is not None else {}),
    }


def _operator_changes(incident: Incident, audit: Audit, t_unix_s: float) -> dict[str, Any]:
    if audit.what not in ACTION_TEXTS:
        return {}
    entry = {
        "t_unix_s": t_unix_s,
        "who": audit.who or "",
        "reason": audit.reason or "",
        "value": audit.value or "",
    }
    match audit.what:
        case "ack":
            return {"acked_by": given(audit.who)}
        case "assign":
            return {"assigned_to": given(audit.value)}
        case "note":
            return {"notes": [*incident.notes, entry]}
    return {"links": [*incident.links, entry]}


def describe_record(record: Record) -> str:
    """Return a record's line for the timeline; its kind if it has no text."""
    return _describe(parse(record.kind, record.data)) or record.kind


def _describe(data: RecordData) -> str:
    if action := _operator_action(data):
        return f"{given(data.who)} {action}: {given(data.reason)}"
    match data:
        case IncidentRecord(member=None):
            return f"incident {data.state}: {data.unhandled or data.title}"
        case Detection():
            return _describe_detection(data)
        case PlanRecord():
            return _describe_plan(data.plan)
        case GateRecord():
            how = "--yes" if data.yes else f"typed {data.typed or 'its name'}"
            return f"{given(data.who)} confirmed plan {data.plan} ({how}): {given(data.reason)}"
        case RunRecord() | StepRecord():
            what = f"run {data.run}" if isinstance(data, RunRecord) else f"step {data.step}"
            return f"{what}: {data.state}" + (f" ({data.text})" if data.text else "")
        case NoticeRecord():
            return f"{data.receiver} ({data.event}, {given(data.state)}): {given(data.text)}"
        case LeaseRecord():
            return f"lease with fence {data.fence} from {plural(len(data.granted), 'agent')}"
        case PhaseNote():
            return (
                f"{data.phase}: {'spare' if data.rank == -1 else f'rank {data.rank}'} on {given(data.node)}"
            )
    return str(data.text or "")


def _operator_action(data: RecordData) -> str:
    """Return what an operator did to an incident; "" for any other record."""
    match data:
        case Audit(what=what) if what in ACTION_TEXTS:
            return f"{ACTION_TEXTS[what]} {given(data.value)}".rstrip()
        case IncidentRecord() if data.who is not None:
            if data.merged_into:
                return f"merged it into {data.merged_into}"
            return (
                f"closed it as {given(data.verdict).replace('_', ' ')}"
                if data.state == "closed"
                else "reopened it"
            )
    return ""


def _describe_plan(plan: dict[str, Any]) -> str:
    if plan.get("action"):
        what = f"reset {', '.join(plan['devices'])}" if plan["devices"] else "reboot the node"
        waived = f", without evidence: {plan['waiver']}" if plan["waiver"] else ""
        return f"plan {plan['id']}: {what}{waived}"
    moves = ", ".join(f"rank {move['rank']} -> {move['target']['node']}" for move in plan["moves"])
    return f"plan {plan['id']}: {moves or plan.get('runbook', '')}"


def _describe_detection(data: Detection) -> str:
    """Add the first reason; for a stalled or dead job all of them (its wait, what to do, and caveats)."""
    if isinstance(data, FindingRecord):
        what = f"{data.type} {data.kind} on {given(data.device)}"
    elif data.type == "choice":
        # What a stalled job needs is in `Incident.fix`; this only tells whether `auto` may act.
        label = "assessed as" if data.stalled else "recommended action"
        what = "no action needed" if data.action == "none" else f"{label} {given(data.action)}"
    else:
        what = f"{data.decision or data.type} ({data.kind})"
    why = getattr(data, "why", None) or []
    reasons = why if data.action == RECOVER or getattr(data, "kind", "") == JOB_DIED else why[:1]
    return f"{what}: {'. '.join(reasons)}" if reasons else what
