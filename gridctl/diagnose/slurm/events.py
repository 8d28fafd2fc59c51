"""Diagnose node histories: who holds a node drained, and which nodes keep failing after their return.

Holds have owners. A monitor that finds a node healthy may release only its own hold, and a bulk resume does
not take a node out of quarantine. A lemon is a node that fails again after returns to service; one failed job
does not make one.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from gridagent.common.plural import plural
from gridctl.diagnose.input.fields import TelemetryRow, rows_in_order, words_of
from gridctl.diagnose.input.text import understood
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_VERBS: dict[str, set[str]] = {
    "fail": {"failed", "fail", "crash", "crashed", "segfault", "segv", "nodefail", "killed"},
    "drain": {
        "drain",
        "drained",
        "draining",
        "down",
        "offline",
        "offlined",
        "hold",
        "held",
        "cordon",
        "cordoned",
    }
    | {"quarantine", "quarantined", "isolated", "disabled"},
    "resume": {
        "resume",
        "resumed",
        "undrain",
        "undrained",
        "online",
        "uncordon",
        "uncordoned",
        "release",
        "released",
    }
    | {"returned", "return", "idle", "enabled", "readmitted", "cleared"},
    "ok": {"ok", "healthy", "passed", "pass", "recovered", "good", "well", "success"},
}
_ROOTS = "drain down offline hold held cordon quarantine isolate disable resume return release online"
_ROOTS += " job_fail crash"
_MONITORS = {
    *(
        "nhc",
        "npd",
        "monitor",
        "health",
        "healthcheck",
        "healthchecker",
        "checker",
        "watchdog",
        "gpud",
        "dcgm",
    ),
    *(
        "nvsentinel",
        "autopilot",
        "slurm",
        "slurmctld",
        "slurmd",
        "gridctl",
        "gridagent",
        "daemon",
        "bot",
        "cron",
    ),
}
_PLANNED = {"maintenance", "upgrade", "patch", "patching", "firmware", "planned", "reservation", "scheduled"}
#: Signals that end a job on request or at its own limits.
_OWN_SIGNALS = {2, 9, 15}
_NODES_MAX = 65_536
_HOLDS_MAX = 64


class _Node(msgspec.Struct):
    name: str
    holds: dict[str, tuple[str, bool]] = {}  #: owner -> reason, and whether a monitor owns it
    stack: list[str] = []  #: the reasons of all holds since the node was last free
    released_others: str = ""  #: a monitor that resumed the node over a person's hold
    looked: bool = False  #: a monitor acted while a person held the node
    returned: bool = False
    cycles: deque[float] = msgspec.field(default_factory=lambda: deque(maxlen=64))
    bulk: int = 0
    failures: int = 0
    drains: int = 0
    last: str = ""


def slurm_events(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose histories of drains, resumes, checks and failed jobs."""
    nodes: dict[str, _Node] = {}
    for row in rows_in_order(inputs, _ROOTS):
        name, verb = row.text("host"), _verb(row)
        if name in nodes and _actor(row, verb)[1]:  # a monitor's own trouble with a node that it holds
            understood(row.input)
        if name and verb and (name in nodes or len(nodes) < _NODES_MAX):
            understood(row.input)
            _feed(nodes.setdefault(name, _Node(name)), row, verb)
    yield from _lemons(nodes)
    for node in nodes.values():
        people = [owner for owner, (_, monitor) in node.holds.items() if not monitor]
        if node.released_others or (people and node.looked):
            yield _ownership(node, people)


def _verb(row: TelemetryRow) -> str:
    """Return the key of `_VERBS` that a record's event matches, or ""."""
    for name in ("event", "action", "verb", "transition", "new_state", "what"):
        value = row.values.get(name.replace("_", ""))
        words = set(words_of(value)) if isinstance(value, str) else set()
        for verb, known in _VERBS.items():
            if words & known:
                return verb
    return ""


def _actor(row: TelemetryRow, verb: str) -> tuple[str, bool]:
    """Return who acted, and whether that is a node monitor."""
    by, reason = row.text("by"), row.text("reason")
    words = set(words_of(by))
    if not by:
        prefix = reason.partition(":")[0] if ":" in reason else ""
        words = set(words_of(row.text("event")))
        words |= set(words_of(prefix)) if len(prefix) < 24 else set()
        by = next(iter(sorted(words & _MONITORS)), "")
    elif reason.startswith("NHC:"):
        return "nhc", True  # NHC runs as root, so the recorded user does not identify it
    return by, bool(words & _MONITORS)


def _feed(node: _Node, row: TelemetryRow, verb: str) -> None:
    owner, monitor = _actor(row, verb)
    reason = row.text("reason")
    held = any(not by_monitor for _, by_monitor in node.holds.values())
    node.looked = node.looked or (monitor and held)
    node.last = verb
    if verb == "drain":
        node.drains += 1
        if node.returned and not set(words_of(reason)) & _PLANNED:
            _record_relapse(node, row)
        if len(node.holds) < _HOLDS_MAX:
            node.stack = node.stack if node.holds else []
            node.holds[owner] = (reason, monitor)
            node.stack.append(reason) if len(node.stack) < _HOLDS_MAX else None
    elif verb == "resume":
        node.returned = True
        node.bulk += row.get("bulk") is True
        if monitor and held:
            node.released_others = owner
        node.holds = {who: hold for who, hold in node.holds.items() if monitor and who != owner}
    elif verb == "ok" and monitor:
        node.holds.pop(owner, None)
    elif verb == "fail" and row.number("sig", "signal") not in _OWN_SIGNALS:
        node.failures += 1
        if node.returned:
            _record_relapse(node, row)


def _record_relapse(node: _Node, row: TelemetryRow) -> None:
    node.returned = False
    node.cycles.append(row.time_s() or 0.0)


def _lemons(nodes: dict[str, _Node]) -> Iterator[Diagnosis]:
    limit = limits().lemon
    watched = {n.name: n.failures for n in nodes.values() if n.failures}
    found = False
    for node in nodes.values():
        last_s = node.cycles[-1] if node.cycles else 0.0
        recent = [t_s for t_s in node.cycles if last_s - t_s <= limit["window_days"] * 86400]
        if len(recent) < limit["cycles_min"]:
            continue
        found = True
        what = f"{node.name} returned to service {len(recent)} times and failed each time"
        more = (
            f"{node.bulk} of the returns were bulk operations" if node.bulk else plural(node.drains, "drain")
        )
        watch = {name: "watch" for name in sorted(watched)[:256] if name != node.name}
        event: dict[str, Any] = {"node": node.name, "cycles": len(recent), "failures": node.failures}
        yield diagnosis_for_rule("slurm.lemon", [what, more], events=[{**event, "other": watch}])
    if watched and not found:
        what = ", ".join(f"{name} {count}" for name, count in sorted(watched.items())[:8])
        events = [{"node": name, "failures": count} for name, count in sorted(watched.items())]
        yield diagnosis_for_rule("slurm.failures-watched", [f"failed jobs: {what}"], events=events)


def _ownership(node: _Node, people: list[str]) -> Diagnosis:
    stack = node.stack
    owner = ", ".join(people) or "a person"
    what = f"{owner} holds {node.name}: {'; '.join(stack)}"
    if node.released_others:
        what = f"{node.released_others} resumed {node.name} although {owner} held it"
    event: dict[str, Any] = {
        "node": node.name,
        "owner": owner,
        "reasons_stack": stack,
        "final_state": "drained",
    }
    return diagnosis_for_rule("slurm.drain-owner", [what], events=[event])
