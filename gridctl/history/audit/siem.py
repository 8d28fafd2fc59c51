"""Convert journal records to the Elastic Common Schema for a SIEM, one JSON object each.

Field names follow elastic.co/docs/reference/ecs, version 8. Fields that ECS lacks go under `gridctl`, each
with a single type, as an index requires: `plan` is an ID, `planned` the plan itself.
"""

from datetime import UTC, datetime
from typing import Any

from gridagent.common.journal import Record

VERSION = "8.11"
_KNOWN_MAX = 4096
_CATEGORY = {"audit": "configuration", "gate": "configuration", "lease": "session", "finding": "host"}
_TYPES = {
    "audit": "admin",
    "gate": "allowed",
    "run": "change",
    "step": "change",
    "plan": "info",
    "finding": "indicator",
}
_OUTCOMES = {
    **dict.fromkeys(("done", "collected", "sent", "closed"), "success"),
    **dict.fromkeys(("failed", "undo-failed", "aborted", "rolled-back", "given-up"), "failure"),
}


class Export:
    """Converts records in order. A step names only its run, so the run's user and hosts are added to it."""

    def __init__(self) -> None:
        self._plans: dict[str, list[str]] = {}  #: recent plans -> their hosts
        self._runs: dict[str, tuple[str, list[str]]] = {}

    def ecs(self, record: Record) -> dict[str, Any]:
        """Convert the next record."""
        found, plan, run = ecs(record), record.data.get("plan"), str(record.data.get("run"))
        if isinstance(plan, dict):
            self._plans[str(plan.get("id"))] = found["related"]["hosts"]
        if record.kind == "run" and "user" in found:
            self._runs.setdefault(run, (found["user"]["name"], self._plans.get(str(plan), [])))
        if record.kind == "step" and run in self._runs:
            who, hosts = self._runs[run]
            found |= {"user": {"name": who}, "related": {"hosts": hosts, "user": [who]}}
        for known in (self._plans, self._runs):
            if len(known) > _KNOWN_MAX:
                del known[next(iter(known))]
        return found


def ecs(record: Record) -> dict[str, Any]:
    """Convert one record without context. Missing fields are omitted."""
    data = record.data
    raw_plan = data.get("plan")
    plan: dict[str, Any] = raw_plan if isinstance(raw_plan, dict) else {}
    node = data.get("node") or plan.get("node")
    who = data.get("who") or plan.get("who")
    action = data.get("what") or data.get("type") or data.get("step") or record.kind
    state = str(data.get("state", ""))
    found: dict[str, Any] = {
        "@timestamp": _utc(record.t_unix_s),
        "ecs": {"version": VERSION},
        "event": {
            "kind": "alert" if record.kind == "finding" else "event",
            "category": [_CATEGORY.get(record.kind, "process")],
            "type": [_TYPES.get(record.kind, "info")],
            "action": f"{action}-{state}" if state else str(action),
            "outcome": _OUTCOMES.get(state, "unknown"),
            "reason": data.get("reason") or data.get("text") or _first(data.get("why")),
            "original": _joined(data.get("raw")),
            "sequence": record.seq,
            "id": record.hash,
            "hash": record.hash,
            "module": "gridctl",
            "dataset": f"gridctl.{record.kind}",
            "provider": record.actor,
        },
        "user": {"name": who} if who else None,
        "host": {"name": node} if node else None,
        "related": {"hosts": _hosts(data, plan, node), "user": [who] if who else []},
        "rule": {"name": data["rule"]} if data.get("rule") else None,
        "observer": {"product": "gridctl", "vendor": "gridctl"},
        "gridctl": {
            **data,
            "prev": record.prev,
            **({"plan": plan.get("id"), "planned": plan} if plan else {}),
        },
    }
    found["event"] = _without_none(found["event"])
    return _without_none(found)


def _without_none(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if value is not None}


def _hosts(data: dict[str, Any], plan: dict[str, Any], node: Any) -> list[str]:
    named = [node, *(member.get("node") for member in plan.get("members", []) if isinstance(member, dict))]
    granted = data.get("granted")
    named += granted if isinstance(granted, list) else []
    return sorted({name for name in named if isinstance(name, str) and name})


def _joined(raw: Any) -> str | None:
    """Join log lines into the single string that ECS expects."""
    return "\n".join(map(str, raw)) if raw and isinstance(raw, list) else None


def _first(why: Any) -> str | None:
    return str(why[0]) if isinstance(why, list) and why else None


def _utc(t_unix_s: float) -> str:
    try:
        return datetime.fromtimestamp(t_unix_s, UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
    except (ValueError, OverflowError, OSError):
        return "1970-01-01T00:00:00.000000Z"
