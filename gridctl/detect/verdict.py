"""Decide which findings make a node faulty: one decisive signal, or two independent layers."""

from collections.abc import Sequence
from itertools import combinations

from gridctl.model.health.findings import SEVERITIES, Finding

_CRITICAL = SEVERITIES.index("critical")
#: Faults that are not defects of the node: two of these are no reason to evacuate it.
_NON_NODE_FAULTS = ("app", "config", "environment", "monitor")


def grounds(findings: Sequence[Finding], window_s: float, *, named: bool = True) -> tuple[list[Finding], str]:
    """Return the findings that make a node faulty (first cause first; [] if none) and the rule.

    Args:
        window_s: Longest time between the critical findings of two layers.
        named: Whether a sample has mapped GPUs to PCI addresses. If not, a kernel line about an address may
            refer to any GPU.
    """
    decisive = [finding for finding in findings if finding.preempt_job]
    if decisive:
        return decisive, decisive[0].rule
    critical = [
        finding
        for finding in findings
        if SEVERITIES.index(finding.severity) >= _CRITICAL and finding.fault not in _NON_NODE_FAULTS
    ]
    for first, second in combinations(critical, 2):
        together = first.device == second.device or "node" in (first.device, second.device)
        together = together or (not named and _may_be_same_gpu(first, second))
        near = abs(first.t_unix_s - second.t_unix_s) <= window_s
        if first.layer != second.layer and together and near:
            return [first, second], "two-layers"
    return [], ""


def _may_be_same_gpu(*pair: Finding) -> bool:
    by_number = any(finding.device.startswith("gpu:") for finding in pair)
    return by_number and any(finding.layer == "kernel" and finding.pci for finding in pair)


def weight(finding: Finding) -> tuple[bool, int]:
    """Return a sort key, decisive before severe: a non-urgent cause must not hide an urgent consequence."""
    return finding.preempt_job, SEVERITIES.index(finding.severity)
