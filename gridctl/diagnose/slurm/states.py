"""Diagnose Slurm's node states and reasons.

A reason grows as a chain, "purpose : reboot issued : reboot timed out": the first part is the purpose, the
last is the current stage. Text that Slurm wrote itself is at the start of a part.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import msgspec

from gridctl.diagnose.slurm.node import Node
from gridctl.diagnose.slurm.parse import CountChanged, count_changes, read_nodes
from gridctl.model.health.diagnosis import Diagnosis, InputText
from gridctl.rules.cluster import limits
from gridctl.rules.diagnosis import diagnosis_for_rule

_GPU_COUNT = re.compile(
    r"gres/gpu\S{0,60} count (?:reported lower|repor\w*|too low)(?: than configured)? ?"
    r"(?:\((?P<seen>[0-9]{1,6}) < (?P<want>[0-9]{1,6})\))?"
)
_MEMORY = re.compile(
    r"Low RealMemory"
    r"(?: \(reported:(?P<seen>[0-9]{1,12}) < (?:[0-9.]{1,8}% of )?configured:(?P<want>[0-9]{1,12})\))?"
)
_MIG = re.compile(r"\b[0-9]g\.[0-9]{1,3}gb\b|\bmig\b", re.IGNORECASE)
_STAGES = {
    "reboot timed out": "timed_out",
    "reboot issued": "issued",
    "reboot requested": "requested",
    "reboot complete": "complete",
    "resumetimeout reached": "resume_timed_out",
}
_OUT = {"DRAIN", "FAIL", "INVALID_REG", "NOT_RESPONDING"}
_HARDWARE_LOW = ("Low socket", "Low CPUs", "Low TmpDisk", "Low Cores")


class _Seen(msgspec.Struct):
    """Nodes grouped by their reason."""

    gpus: dict[str, dict[str, Any]] = {}
    memory: dict[str, dict[str, Any]] = {}
    reboots: dict[tuple[str, str], list[str]] = {}  #: (purpose, stage) -> nodes
    kill: dict[str, str] = {}
    low: dict[str, str] = {}
    prolog: dict[str, str] = {}
    rebooted: dict[str, str] = {}
    silent: dict[str, str] = {}
    other: dict[str, str] = {}
    lines: dict[str, str] = {}  #: node -> its full reason


def slurm(inputs: Sequence[InputText]) -> Iterator[Diagnosis]:
    """Diagnose Slurm's nodes, states and reasons."""
    changed = count_changes(inputs)
    seen = _Seen()
    states: dict[str, Node] = {}
    tokens: list[Node] = []
    for node in read_nodes(inputs):
        if node.state is not None and node.source != "log":
            if node.name:
                states[node.name] = node
            elif len(tokens) < 1024:
                tokens.append(node)
        invalid = node.source == "log" and node.state is not None and "INVALID_REG" in node.state.flags
        _reason(seen, node, invalid=invalid)
        if invalid and node.name not in changed and (count := seen.gpus.get(node.name)):
            changed[node.name] = CountChanged(node.name, count["want"] or 0, count["seen"] or 0)
    yield from _config(seen, changed)
    yield from _gpus(seen)
    yield from _reboots(seen)
    yield from _others(seen)
    if states or tokens:
        yield _table([*states.values(), *tokens])
    elif seen.other:
        yield _named("slurm.reasons", seen.other)


def unexplained_nodes(found: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
    """Yield a diagnosis if nodes are out of service, and nothing but the table of states was found."""
    if any(one.action != "none" for one in found):
        return
    tables = (one for one in found if one.why.rule in ("slurm.states", "slurm.reasons"))
    # Without states, the table is that of `sinfo -R`, which lists only nodes that are out.
    out = {
        str(event["node"]): str(event.get("reason") or "no reason is shown")
        for table in tables
        for event in table.events or ()
        if event.get("base", "DOWN") == "DOWN" or _OUT.intersection(event.get("flags", ()))
    }
    if out:
        yield _named("slurm.unexplained", out)


def _reason(seen: _Seen, node: Node, *, invalid: bool) -> None:
    if not node.reason:
        return
    parts = [part.strip() for part in re.split(r" : |, (?=[Ll]ow |gres/)", node.reason)]
    seen.lines[node.name] = node.reason
    stage = _STAGES.get(parts[-1].lower())
    if stage is not None:
        purpose = parts[0] if len(parts) > 1 else ""
        seen.reboots.setdefault((purpose, stage), []).append(node.name)
        return
    for part in parts:
        if match := _GPU_COUNT.match(part):
            known = {"seen": _int(match["seen"]), "want": _int(match["want"])}
            mig = bool(_MIG.search(part) or _MIG.search(node.gres))
            seen.gpus[node.name] = {"node": node.name, **known, "partitioned": mig or invalid}
        elif match := _MEMORY.match(part):
            if not match["seen"] and node.name in seen.memory:
                continue
            seen.memory[node.name] = {
                "node": node.name,
                "kind": "memory_missing",
                "reported_mb": _int(match["seen"]),
                "configured_mb": _int(match["want"]),
            }
        elif part.startswith("Kill task failed"):
            seen.kill[node.name] = part
        elif part.startswith(_HARDWARE_LOW):
            seen.low[node.name] = part
        elif part.startswith(("Prolog error", "Epilog error", "prolog error", "epilog error")):
            seen.prolog[node.name] = part
        else:
            seen.other[node.name] = part
            if part.startswith("Node unexpectedly re"):  # `sinfo -R` cuts a reason at 20 characters
                seen.rebooted[node.name] = part
            elif part.startswith("Not responding"):
                seen.silent[node.name] = part


def _int(text: str | None) -> int | None:
    return int(text) if text else None


def _config(seen: _Seen, changed: dict[str, CountChanged]) -> Iterator[Diagnosis]:
    """Report an outdated GPU configuration: an invalid registration, or partitioned GPUs."""
    for name, count in seen.gpus.items():
        if count["partitioned"] and count["seen"] and name not in changed:
            changed[name] = CountChanged(name, count["want"], count["seen"])
    found = {name: count for name, count in changed.items() if count.seen}
    for name in found:
        seen.gpus.pop(name, None)
    if found:
        what = [
            f"{c.node}: {c.seen} seen, {c.want} configured; check MIG slices in NVML" for c in found.values()
        ]
        events = [{"node": c.node, "seen": c.seen, "want": c.want} for c in found.values()]
        yield diagnosis_for_rule("slurm.config-mismatch", what, events=events, event_count=len(found))


def _gpus(seen: _Seen) -> Iterator[Diagnosis]:
    if not seen.gpus:
        return
    events: list[dict[str, Any]] = []
    rules = set()
    for name, count in seen.gpus.items():
        rule, first, fault = "slurm.gpus-unknown", "ask the node", "unknown"
        if count["seen"] is not None:
            none = count["seen"] == 0
            rule = "slurm.gpus-none" if none else "slurm.gpus-some"
            first = "restart_slurmd_after_driver_check" if none else "look_for_lost_gpu"
            fault = "config" if none else "node"
        rules.add(rule)
        counts = {"seen": count["seen"], "want": count["want"]}
        events.append({"node": name, **counts, "first_try": first, "fault": fault})
    what = [f"{event['node']}: {seen.lines[event['node']]}" for event in events]
    rule = rules.pop() if len(rules) == 1 else "slurm.gpus-differ"
    yield diagnosis_for_rule(rule, what, events=events, event_count=len(events))


def _reboots(seen: _Seen) -> Iterator[Diagnosis]:
    failed = {key: names for key, names in seen.reboots.items() if key[1].endswith("timed_out")}
    running = {key: names for key, names in seen.reboots.items() if key[1] in ("issued", "requested")}
    for rule, found in (("slurm.reboot-failed", failed), ("slurm.reboot-running", running)):
        if not found:
            continue
        events: list[dict[str, Any]] = [
            {"nodes": names, "purpose": purpose, "stage": stage} for (purpose, stage), names in found.items()
        ]
        events += seen.memory.values() if rule == "slurm.reboot-failed" else ()
        what = [f"{', '.join(names[:8])}: {purpose}: {stage}" for (purpose, stage), names in found.items()]
        count = sum(len(names) for names in found.values())
        yield diagnosis_for_rule(rule, what, events=events, event_count=count)


def _others(seen: _Seen) -> Iterator[Diagnosis]:
    little = limits().fleet["memory_share_config_min"]
    unsized = {name: seen.lines[name] for name, event in seen.memory.items() if not event["reported_mb"]}
    for name, event in seen.memory.items():
        if name in unsized:
            continue
        got, want = event["reported_mb"], event["configured_mb"]
        small = bool(got and want and got >= little * want)
        rule = "slurm.memory-config" if small else "slurm.memory-missing"
        yield diagnosis_for_rule(rule, [f"{name}: {seen.lines[name]}"], events=[event])
    for rule, nodes in (
        ("slurm.kill-failed", seen.kill),
        ("slurm.rebooted", seen.rebooted),
        ("slurm.not-responding", seen.silent),
        ("slurm.memory-unsized", unsized),
        ("slurm.hardware-low", seen.low),
        ("slurm.prolog-error", seen.prolog),
    ):
        if nodes:
            yield _named(rule, nodes)


def _named(rule: str, nodes: dict[str, str]) -> Diagnosis:
    what = [f"{name}: {text}" for name, text in nodes.items()]
    events = [{"node": name, "reason": text} for name, text in nodes.items()]
    return diagnosis_for_rule(rule, what, events=events, event_count=len(nodes))


def _table(nodes: Sequence[Node]) -> Diagnosis:
    """Return a diagnosis that lists all nodes with their parsed states."""
    events = [_entry(node) for node in nodes]
    named = any(node.name for node in nodes)
    count: Callable[[Iterable[bool]], int] = sum
    facts = [node.state for node in nodes if node.state is not None]
    what = (
        f"{len(nodes)} {'nodes' if named else 'states'}: {count(s.available for s in facts)} available, "
        f"{count(s.drained for s in facts)} drained, {count(s.draining for s in facts)} draining, "
        f"{count('NOT_RESPONDING' in s.flags for s in facts)} not responding"
    )
    out = [n for n in nodes if n.state and (n.state.base == "DOWN" or _OUT.intersection(n.state.flags))]
    reasons = [f"{n.name} is out of service: {n.reason or 'sinfo -R says why'}" for n in out[:4] if n.name]
    return diagnosis_for_rule(
        "slurm.states" if named else "slurm.state-words", [what, *reasons], events=events, event_count=None
    )


def _entry(node: Node) -> dict[str, Any]:
    entry: dict[str, Any] = {"node": node.name, **(node.state.facts() if node.state else {})}
    if node.reason:
        entry |= {"reason": node.reason, "reason_user": node.user}
    if node.gpus_used:
        entry["gpu_idx_used"] = list(node.gpus_used)
    return entry
