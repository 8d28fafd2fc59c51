"""A deterministic, itemised risk index from 0 to 100 for devices and nodes.

The index is 100 * (1 - product of (1 - weight)), so it never exceeds 100, no part lowers it, and order does
not matter. It ranks what to inspect first; for the probability of a fault, use the forecast.
"""

import math
from collections.abc import Iterable

import msgspec

from gridagent.common.plural import plural
from gridctl.assess.forecast import NOT_THE_NODE
from gridctl.common.package_data import package_toml
from gridctl.model.health.findings import Finding

NODE = "node"
_WEEK_H = 168.0


class _Severity(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    info: float
    warning: float
    critical: float
    fatal: float
    decisive: float
    source: str


class _History(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    fault: float
    faults_max: int
    repaired_7d: float
    source: str


class _Unmonitored(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    blind: float
    source: str


class Weights(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of risk.toml."""

    severity: _Severity
    history: _History
    unseen: _Unmonitored


class RiskPart(msgspec.Struct, frozen=True, kw_only=True):
    """A contribution to an index: it closes the share `weight` of the remaining gap to 100."""

    device: str
    weight: float
    what: str
    rule: str = ""


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The index of a device or a node. `parts` are sorted by weight, highest first."""

    device: str
    index: int
    parts: list[RiskPart]


class Known(msgspec.Struct, frozen=True, kw_only=True):
    """A node's verdict and history."""

    verdict: str = "healthy"
    faults_30d: int = 0
    repaired_h_ago: float | None = None


def weights() -> Weights:
    """Return the built-in weights."""
    return package_toml("assess/risk.toml", Weights)


def indices(findings: Iterable[Finding], known: Known, by: Weights) -> list[Index]:
    """Return the node's index, which includes all parts, then that of each device with a finding."""
    parts = [_finding_part(finding, by) for finding in findings] + _history_parts(known, by)
    devices = sorted({part.device for part in parts} - {NODE})
    return [_index(NODE, parts), *(_index(d, [p for p in parts if p.device == d]) for d in devices)]


def _index(device: str, parts: list[RiskPart]) -> Index:
    left = math.prod(1 - part.weight for part in sorted(parts, key=lambda part: part.weight))
    shown = sorted(parts, key=lambda part: (-part.weight, part.device, part.what, part.rule))
    return Index(device=device, index=round(100 * (1 - left)), parts=shown)


def _finding_part(finding: Finding, by: Weights) -> RiskPart:
    if finding.fault in NOT_THE_NODE:
        why = f"{finding.kind}: not a node fault ({finding.fault})"
        return RiskPart(device=finding.device, weight=0.0, what=why, rule=finding.rule)
    weight: float = getattr(by.severity, "decisive" if finding.preempt_job else finding.severity)
    what = f"{finding.kind} ({finding.severity}{', decisive' if finding.preempt_job else ''})"
    return RiskPart(device=finding.device, weight=weight, what=what, rule=finding.rule)


def _history_parts(known: Known, by: Weights) -> list[RiskPart]:
    parts = []
    if counted := min(known.faults_30d, by.history.faults_max):
        weight = 1 - (1 - by.history.fault) ** counted
        parts.append(
            RiskPart(device=NODE, weight=weight, what=f"{plural(known.faults_30d, 'fault')} in 30 days")
        )
    if known.repaired_h_ago is not None and known.repaired_h_ago <= _WEEK_H:
        what = f"repaired {known.repaired_h_ago:.0f} h ago"
        parts.append(RiskPart(device=NODE, weight=by.history.repaired_7d, what=what))
    if known.verdict == "blind":
        parts.append(RiskPart(device=NODE, weight=by.unseen.blind, what="unmonitored: state unknown"))
    return parts
