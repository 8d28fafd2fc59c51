"""Fold the journal into incidents, each with a timeline of its findings, decisions, plans and runs."""

import zlib
from bisect import bisect_left
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridagent.journal import Record
from gridctl.detect.fleet.grouping import Index
from gridctl.detect.job.dead_jobs import JOB_DIED
from gridctl.detect.liveness.conditions import DISK_FULL
from gridctl.journal.handling import Handling
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.health.actions import RECOVER
from gridctl.model.maintenance import TICKETS
from gridctl.model.plans import Plan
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

    def take(self, record: Record) -> None:
        """Fold in one record. Records without an incident are ignored."""
        data = record.data
        name = data.get("incident")
        if not name:
            return
        if (incident := self.get(name)) is None:
            if record.kind != "incident":
                return
            incident = self._put(_opened(name, record))
            self._names.append(name)
            self._journaled_unix_s.append(record.t_unix_s)
        changes = _changes(incident, record)
        moment = TimelineEntry(
            t_unix_s=data.get("t_unix_s", record.t_unix_s),
            kind=record.kind,
            what=describe_record(record),
            seq=record.seq,
        )
        timeline = sorted([*incident.timeline, moment], key=lambda moment: (moment.t_unix_s, moment.seq))
        now = self._put(msgspec.structs.replace(incident, timeline=timeline, **changes))
        self.handling.take(record.kind, data, record.t_unix_s, now)
        self._merged(name, incident.merged_into, now.merged_into)
        if record.kind == "incident" and (member := self.get(data.get("member", ""))):
            joined = msgspec.structs.replace(moment, what=f"part of {name}, a shared cause: {now.title}")
            now = self._put(
                msgspec.structs.replace(member, part_of=name, timeline=[*member.timeline, joined])
            )
        cause = self.get(now.part_of)
        if cause and now.acked_by and not cause.acked_by and (data.get("what") == "ack" or "member" in data):
            self._put(msgspec.structs.replace(cause, acked_by=now.acked_by))  # the page named the member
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
                parts = [part for part in parent.merged if part != name] + [name] * belongs
                self._put(msgspec.structs.replace(parent, merged=parts))


def _most_pressing(incidents: list[Incident]) -> Incident | None:
    """Return the first that has a decision, or else the first."""
    return next((incident for incident in incidents if incident.decision), next(iter(incidents), None))


def _closed_long_ago(incident: Incident, now_unix_s: float) -> bool:
    return incident.state == "closed" and now_unix_s - incident.closed_unix_s >= _DAY_S


def _opened(name: str, record: Record) -> Incident:
    data = record.data
    return Incident(
        id=name,
        kind=data["kind"],
        state="open",
        title=data["title"],
        node=data["node"],
        job=data.get("job", ""),
        opened_unix_s=data.get("t_unix_s", record.t_unix_s),
        tenant=data.get("tenant", ""),
        like=data.get("like", ""),
        page_unix_s=data.get("page_unix_s", 0.0),
    )


def _changes(incident: Incident, record: Record) -> dict[str, Any]:
    data = record.data
    if record.kind == "incident":
        return _state(incident, record) | _membership(incident, data)
    if record.kind == "finding":
        return {"findings": [*incident.findings, data]}
    if record.kind == "decision" and data.get("type") == "decision":
        return {"decision": data}
    if record.kind == "decision" and data.get("type") == "choice":
        return {"choice": data}
    if record.kind == "plan":
        return {"plans": [*incident.plans, data["plan"]["id"]], "job": incident.job or data["plan"]["job"]}
    if record.kind == "audit" and data.get("what") == "evidence":
        others = [found for found in incident.evidence if found["id"] != data["id"]]
        return {"evidence": [*others, {**data, "t_unix_s": record.t_unix_s}]}
    if record.kind == "audit":
        return _operator_changes(incident, record)
    if record.kind == "run" and data["run"] not in incident.runs:
        return {"runs": [*incident.runs, data["run"]]}
    return {}


def _membership(cause: Incident, data: dict[str, Any]) -> dict[str, Any]:
    if "member" not in data or data["member"] in cause.members:
        return {}
    nodes = sorted({*cause.nodes, data["member_node"]} - {""})
    return {"members": [*cause.members, data["member"]], "nodes": nodes}


def _state(incident: Incident, record: Record) -> dict[str, Any]:
    """Return the changes for a state record. Closing again keeps the first time; reopening clears the ack."""
    data = record.data
    if data["state"] == "closed":
        fields: dict[str, Any] = {name: data[name] for name in ("verdict", "merged_into") if name in data}
        since_unix_s = incident.closed_unix_s or record.t_unix_s
        return {"state": "closed", "closed_unix_s": since_unix_s, "reopened_by": "", **fields}
    by = data.get("who", "")
    fresh = {"verdict": "", "merged_into": "", "acked_by": "", "reopened_by": by}
    reset_fields = fresh if incident.state == "closed" or "unhandled" in data else {}
    return {
        "state": "open",
        "closed_unix_s": 0.0,
        "kind": data["kind"],
        "node": incident.node or data.get("node", ""),
        "title": data["title"],
        "part_of": data.get("follows", incident.part_of),
        **reset_fields,
    }


def _operator_changes(incident: Incident, record: Record) -> dict[str, Any]:
    data = record.data
    fields = {name: data.get(name, "") for name in ("who", "reason", "value")}
    match data.get("what"):
        case "ack":
            return {"acked_by": data["who"]}
        case "assign":
            return {"assigned_to": data["value"]}
        case "note":
            return {"notes": [*incident.notes, {"t_unix_s": record.t_unix_s, **fields}]}
        case "link":
            return {"links": [*incident.links, {"t_unix_s": record.t_unix_s, **fields}]}
    return {}


def describe_record(record: Record) -> str:
    """Return a record's line for the timeline; its kind if it has no text."""
    data = record.data
    if text := _describe_operator_action(record.kind, data):
        return text
    match record.kind:
        case "incident" if "member" not in data:
            return f"incident {data['state']}: {data.get('unhandled') or data['title']}"
        case "finding":
            return _with_reasons(f"{data['type']} {data['kind']} on {data['device']}", data)
        case "decision" if data["type"] == "choice":
            action = data["action"]
            # What a stalled job needs is in `Incident.fix`; this only tells whether `auto` may act.
            label = "assessed as" if data.get("stalled") else "recommended action"
            return _with_reasons("no action needed" if action == "none" else f"{label} {action}", data)
        case "decision":
            what = data.get("decision") or data["type"]
            return _with_reasons(f"{what} ({data['kind']})", data)
        case "plan":
            return _describe_plan(data["plan"])
        case "gate":
            how = "--yes" if data.get("yes") else f"typed {data.get('typed') or 'its name'}"
            return f"{data['who']} confirmed plan {data['plan']} ({how}): {data['reason']}"
        case "run" | "step":
            what = f"run {data['run']}" if record.kind == "run" else f"step {data['step']}"
            return f"{what}: {data['state']}" + (f" ({data['text']})" if data.get("text") else "")
        case "notice":
            return f"{data['receiver']} ({data['event']}, {data['state']}): {data['text']}"
        case "lease":
            return f"lease with fence {data['fence']} from {plural(len(data['granted']), 'agent')}"
        case "note" if "phase" in data:
            who = "spare" if data["rank"] == -1 else f"rank {data['rank']}"
            return f"{data['phase']}: {who} on {data['node']}"
    return str(data.get("text", "")) or record.kind


def _describe_operator_action(kind: str, data: dict[str, Any]) -> str:
    """Describe an operator's action on an incident; return "" for any other record."""
    if kind == "audit" and data.get("what") in ACTION_TEXTS:
        what = f"{ACTION_TEXTS[data['what']]} {data['value']}".rstrip()
    elif kind != "incident" or "who" not in data:
        return ""
    elif into := data.get("merged_into"):
        what = f"merged it into {into}"
    elif data["state"] == "closed":
        what = f"closed it as {data['verdict'].replace('_', ' ')}"
    else:
        what = "reopened it"
    return f"{data['who']} {what}: {data['reason']}"


def _describe_plan(plan: dict[str, Any]) -> str:
    if plan.get("action"):
        what = f"reset {', '.join(plan['devices'])}" if plan["devices"] else "reboot the node"
        waived = f", without evidence: {plan['waiver']}" if plan["waiver"] else ""
        return f"plan {plan['id']}: {what}{waived}"
    moves = ", ".join(f"rank {move['rank']} -> {move['target']['node']}" for move in plan["moves"])
    return f"plan {plan['id']}: {moves or plan.get('runbook', '')}"


def _with_reasons(what: str, data: dict[str, Any]) -> str:
    """Append the first reason; for a stalled or dead job all of them (its wait, what to do, and caveats)."""
    why = data.get("why") or []
    reasons = why if data.get("action") == RECOVER or data.get("kind") == JOB_DIED else why[:1]
    return f"{what}: {'. '.join(reasons)}" if reasons else what
