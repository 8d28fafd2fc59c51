"""Plans of the reset runbook."""

from typing import Any

from gridctl.model.fleet import Node, Sample
from gridctl.model.plans import Plan, Request
from gridctl.model.policy import Policy
from gridctl.model.runs import Incident
from gridctl.runbook import reset
from support.samples.runbook_world import NOW, fleet, node, status


def incident(*evidence: dict[str, Any]) -> Incident:
    return Incident(id="i1", kind="gpu_lost", state="open", title="t", node="n5", evidence=[*evidence])


def idle(**more: Any) -> Node:
    defaults: dict[str, Any] = {"cordoned": True, "cordon_owner": "gridctl", "resets": ["gpu", "reboot"]}
    return node(status("n5", **{**defaults, **more}))


GPU_IDENTITY = {"uuid": "GPU-1", "pci": "0000:2a:00.0"}


def samples(**values: Any) -> dict[str, Sample]:
    return {"gpu:1": Sample(NOW, {"temp_c": 40.0, "recovery_action": 1.0, "lost": 0, **values}, GPU_IDENTITY)}


def plan(
    *devices: str,
    it: Node | None = None,
    about: Incident | None = None,
    policy: Policy | None = None,
    values: dict[str, Any] | None = None,
    **more: Any,
) -> Plan:
    return reset.build(
        Request(node="n5", devices=[*devices], who="ann", runbook="reset", **more),
        {**fleet(), "n5": it or idle()},
        samples(**(values or {})),
        about or incident(),
        policy or Policy(),
        plan_id="p1",
        now_unix_s=NOW,
    )
