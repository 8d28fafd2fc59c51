"""Require an incident's evidence to be collected before an action destroys it. Pure.

`gridctl.runbook.reset` calls `missing` before it resets or reboots a node.
"""

from collections.abc import Mapping
from typing import Any

from gridctl.model.runs import Incident
from gridctl.runbook.engine.checks import Problem

#: A finding's action -> the evidence that it destroys. Other actions destroy none.
DESTROYED_BY: Mapping[str, str] = {
    "collect_stacks_then_restart": "the ranks' stack traces and flight recorder data",
    "restart_app": "the ranks' stack traces and flight recorder data",
    "drain_and_reset_gpu": "the GPU's error counters since its last reset, and the driver's state",
    "evacuate_and_reset_gpu": "the GPU's error counters since its last reset, and the driver's state",
    "reset_gpu_before_reuse": "the GPU's error counters since its last reset, and the driver's state",
    "defer_reset_to_window": "the GPU's error counters since its last reset, and the driver's state",
    "rollback_driver": "the driver's state and its log in the kernel's ring buffer",
    "drain_then_restart_fabricmanager": "the fabric state held by the old process",
    "evacuate_and_reboot": "the kernel's ring buffer, all processes and all in-memory counters",
    "drain_and_replace_gpu": "the GPU, with its counters and its serial number",
    "evacuate_and_replace_gpu": "the GPU, with its counters and its serial number",
    "replace_gpu": "the GPU, with its counters and its serial number",
}


def missing(incident: Incident, action: str) -> Problem | None:
    """Return a problem if the action would destroy evidence that has not been collected yet."""
    if action not in DESTROYED_BY or taken(incident):
        return None
    return Problem(
        "no-evidence",
        f"{action} discards {DESTROYED_BY[action]}, and no evidence was collected for {incident.id}:"
        f" run `gridctl collect {incident.id}`, or plan with `--without-evidence WHY`",
    )


def taken(incident: Incident) -> bool:
    """Return whether evidence of the incident's own node was fetched since it opened."""
    return newest(incident) is not None


def newest(incident: Incident) -> dict[str, Any] | None:
    """Return the audit record of the newest evidence fetched from the incident's own node, or None."""
    collected = [e for e in incident.evidence if e["node"] == incident.node and e["state"] == "collected"]
    return collected[-1] if collected else None
