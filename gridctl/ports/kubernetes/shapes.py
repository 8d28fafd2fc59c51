"""Decode the API server's objects. Undeclared fields, which are most of a pod, are never built."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from gridctl.model.cluster.kubernetes import (
    Condition,
    Cordon,
    FailureRule,
    KubeJob,
    KubeNode,
    KubePod,
    KubernetesAccess,
    Owner,
    Taint,
)

#: Our name in managedFields and in events.
MANAGER = "gridctl"
OWNER_ANNOTATION = "gridctl/cordon-owner"
REASON_ANNOTATION = "gridctl/cordon-reason"
#: Unlike `spec.unschedulable`, which has room for one owner, a taint of our own hides nobody's cordon.
HOLD_TAINT = Taint("gridctl/held", "NoSchedule")
_GPUS = ("nvidia.com/gpu", "amd.com/gpu")
#: A Job's condition -> its state; the first that holds counts.
_JOB_STATES = {
    "Failed": "Failed",
    "Complete": "Complete",
    "FailureTarget": "Failing",
    "SuccessCriteriaMet": "Completing",
    "Suspended": "Suspended",
}
_RACKS = ("gridctl/rack", "topology.kubernetes.io/rack")
_DOMAINS = (
    "nvidia.com/gpu.clique",
    "accelerator.topograph.run/domain",
    "network.topology.nvidia.com/accelerator",
)
#: Each from the leaf upwards: Topograph from 1.0 on and before, GKE, and EKS with four or three layers.
_SWITCHES = (
    [f"fabric.topograph.run/tier-{tier}" for tier in range(8)],
    [f"network.topology.nvidia.com/{tier}" for tier in ("leaf", "spine", "core")],
    [f"cloud.google.com/gce-topology-{tier}" for tier in ("subblock", "block")],
    [f"topology.k8s.aws/network-node-layer-{layer}" for layer in (4, 3, 2, 1)],
    [f"topology.k8s.aws/network-node-layer-{layer}" for layer in (3, 2, 1)],
)


class _Position(msgspec.Struct, frozen=True):
    version: str = msgspec.field(name="resourceVersion", default="")
    more: str = msgspec.field(name="continue", default="")


class Reply(msgspec.Struct, frozen=True):
    """A page of a list, or the object of an event."""

    metadata: _Position
    items: list[msgspec.Raw] | None = None
    code: int = 500


class _Reference(Owner, frozen=True):
    controller: bool = False


class _Meta(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""
    deletion_timestamp: str | None = None
    labels: dict[str, str] = {}
    annotations: dict[str, str] = {}
    owner_references: list[_Reference] = []
    managed_fields: msgspec.Raw = msgspec.Raw(b"[]")

    @property
    def owner(self) -> Owner | None:
        return next((Owner(o.kind, o.name, o.uid) for o in self.owner_references if o.controller), None)


class _Status(msgspec.Struct, frozen=True):
    conditions: list[Condition] = []
    addresses: list[dict[str, str]] = []
    allocatable: dict[str, str] = {}
    phase: str = "Pending"
    active: int = 0
    succeeded: int = 0
    failed: int = 0

    @property
    def holding(self) -> dict[str, Condition]:
        return {condition.type: condition for condition in self.conditions if condition.status == "True"}


class _NodeSpec(msgspec.Struct, frozen=True):
    unschedulable: bool = False
    taints: list[Taint] = []


class _Security(msgspec.Struct, frozen=True, rename="camel"):
    run_as_user: int | None = None


class _Container(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    security_context: _Security = _Security()
    resources: dict[str, Any] = {}


class _PodSpec(msgspec.Struct, frozen=True, rename="camel"):
    containers: list[_Container]
    node_name: str = ""
    restart_policy: str = ""
    security_context: _Security = _Security()
    termination_grace_period_seconds: int = 30
    host_users: bool = True  #: False: the node sees other uids

    @property
    def user_ids(self) -> list[int]:
        own = (container.security_context.run_as_user for container in self.containers)
        found = {self.security_context.run_as_user if uid is None else uid for uid in own}
        known = sorted(uid for uid in found if uid is not None)
        return known if self.host_users and None not in found else []


class _Template(msgspec.Struct, frozen=True):
    spec: _PodSpec


class _JobSpec(msgspec.Struct, frozen=True, rename="camel"):
    template: _Template
    suspend: bool = False
    completion_mode: str = ""
    completions: int | None = None
    parallelism: int = 1
    backoff_limit: int = 6
    backoff_limit_per_index: int | None = None
    max_failed_indexes: int | None = None
    pod_failure_policy: dict[str, Any] = {}
    success_policy: dict[str, Any] = {}
    pod_replacement_policy: str = ""


class _Object(msgspec.Struct, frozen=True):
    metadata: _Meta
    spec: msgspec.Raw
    status: _Status = _Status()


def node_of(data: bytes | msgspec.Raw, access: KubernetesAccess) -> KubeNode:
    """Decode a Node."""
    found = msgspec.json.decode(data, type=_Object)
    meta, spec, status = found.metadata, msgspec.json.decode(found.spec, type=_NodeSpec), found.status
    conditions = {condition.type: condition for condition in status.conditions}
    ready = conditions["Ready"].status if "Ready" in conditions else ""
    cordon = _cordon(meta) if spec.unschedulable else None
    hold = cordon if cordon and cordon.ours else None
    if any(taint.key == HOLD_TAINT.key for taint in spec.taints):
        owner, reason = (meta.annotations.get(name, "") for name in (OWNER_ANNOTATION, REASON_ANNOTATION))
        hold = Cordon(ours=True, owner=owner, reason=reason)
    return KubeNode(
        name=meta.name,
        uid=meta.uid,
        version=meta.resource_version,
        ready={"True": True, "False": False}.get(ready),
        cordon=cordon or hold,
        hold=hold,
        unschedulable=spec.unschedulable,
        cordon_annotated=OWNER_ANNOTATION in meta.annotations or REASON_ANNOTATION in meta.annotations,
        tracked=bytes(meta.managed_fields) != b"[]",
        taints=spec.taints,
        conditions=conditions,
        labels=meta.labels,
        addresses=[entry["address"] for entry in status.addresses if entry["type"] == "InternalIP"],
        gpus=_gpus(status.allocatable),
        rack=rack(meta.labels, access),
        switches=switches(meta.labels, access),
        nvlink_domain=nvlink_domain(meta.labels),
    )


def _cordon(meta: _Meta) -> Cordon:
    """Earlier releases cordoned. Our annotations outlive `kubectl uncordon`, so managedFields decides."""
    setters, editors = set[str](), set[str]()
    for entry in msgspec.json.decode(meta.managed_fields):
        fields = entry.get("fieldsV1", {})
        if "f:unschedulable" in fields.get("f:spec", {}):
            setters.add(entry.get("manager", ""))
        annotated = fields.get("f:metadata", {}).get("f:annotations", {})
        if f"f:{OWNER_ANNOTATION}" in annotated or f"f:{REASON_ANNOTATION}" in annotated:
            editors.add(entry.get("manager", ""))
    if setters != {MANAGER}:
        return Cordon(ours=False, owner=", ".join(sorted(setters - {MANAGER})))
    owner, reason = meta.annotations.get(OWNER_ANNOTATION), meta.annotations.get(REASON_ANNOTATION)
    ours = editors == {MANAGER} and owner is not None and reason is not None
    return Cordon(ours=ours, owner=owner or "", reason=reason or "")


def pod_of(data: bytes | msgspec.Raw) -> KubePod:
    """Decode a Pod."""
    found = msgspec.json.decode(data, type=_Object)
    meta, spec, holding = found.metadata, msgspec.json.decode(found.spec, type=_PodSpec), found.status.holding
    disruption = holding.get("DisruptionTarget")
    return KubePod(
        namespace=meta.namespace,
        name=meta.name,
        uid=meta.uid,
        node=spec.node_name,
        phase=found.status.phase,
        ready="Ready" in holding,
        deleting=meta.deletion_timestamp is not None,
        disruption=(disruption.reason or disruption.type) if disruption else "",
        owner=meta.owner,
        index=_number(meta.annotations.get("batch.kubernetes.io/job-completion-index", "")),
        index_failures=_number(meta.annotations.get("batch.kubernetes.io/job-index-failure-count", "")) or 0,
        labels=meta.labels,
        gpus=sum(_gpus(container.resources.get("limits", {})) for container in spec.containers),
        user_ids=spec.user_ids,
    )


def job_of(data: bytes | msgspec.Raw) -> KubeJob:
    """Decode a Job."""
    found = msgspec.json.decode(data, type=_Object)
    meta, spec, status = found.metadata, msgspec.json.decode(found.spec, type=_JobSpec), found.status
    holding = status.holding
    failure = holding.get("Failed") or holding.get("FailureTarget")
    states = (state for condition, state in _JOB_STATES.items() if condition in holding)
    return KubeJob(
        namespace=meta.namespace,
        name=meta.name,
        uid=meta.uid,
        state=next(states, "Running" if status.active else "Pending"),
        reason=(failure.message or failure.reason) if failure else "",
        owner=meta.owner,
        indexed=spec.completion_mode == "Indexed",
        completions=spec.completions,
        parallelism=spec.parallelism,
        active=status.active,
        succeeded=status.succeeded,
        failed=status.failed,
        backoff_limit=spec.backoff_limit,
        backoff_limit_per_index=spec.backoff_limit_per_index,
        max_failed_indexes=spec.max_failed_indexes,
        failure_rules=[_rule(rule) for rule in spec.pod_failure_policy.get("rules") or []],
        has_success_policy=bool(spec.success_policy),
        replacement_policy=spec.pod_replacement_policy,
        restart_policy=spec.template.spec.restart_policy,
        containers=[container.name for container in spec.template.spec.containers],
        grace_s=spec.template.spec.termination_grace_period_seconds,
        suspend=spec.suspend,
        deleting=meta.deletion_timestamp is not None,
    )


def _rule(rule: dict[str, Any]) -> FailureRule:
    codes = rule.get("onExitCodes") or {}  # older releases write null for what is absent
    return FailureRule(
        action=rule["action"],
        operator=codes.get("operator", ""),
        exit_codes=codes.get("values", []),
        container=codes.get("containerName") or "",
        conditions=msgspec.convert(rule.get("onPodConditions") or [], list[Condition]),
    )


def _gpus(resources: dict[str, str]) -> int:
    return sum(_number(resources.get(name, "")) or 0 for name in _GPUS)


def _number(text: str) -> int | None:
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 11 else None


def rack(labels: Mapping[str, str], access: KubernetesAccess) -> str:
    """Return the rack, or ""."""
    return _first(labels, [access.rack_label] if access.rack_label else _RACKS)


def switches(labels: Mapping[str, str], access: KubernetesAccess) -> list[str]:
    """Return the switches from the leaf upwards; none without a leaf, or a spine would pass for one."""
    for keys in [access.switch_labels] if access.switch_labels else _SWITCHES:
        if labels.get(keys[0]):
            return [labels[key] for key in keys if labels.get(key)]
    return []


def nvlink_domain(labels: Mapping[str, str]) -> str:
    """Return the NVLink domain, or ""."""
    return _first(labels, _DOMAINS)


def _first(labels: Mapping[str, str], keys: Iterable[str]) -> str:
    return next((labels[key] for key in keys if labels.get(key)), "")
