"""Evict pods, and keep one fleet's PodDisruptionBudgets, which select by the labels of a Job's pods."""

import hashlib
from typing import Any

from gridctl.model.cluster.drains import Budget
from gridctl.model.cluster.kubernetes import KubePod
from gridctl.ports.kubernetes.client import Kube
from gridctl.ports.kubernetes.errors import KubeRefused

_RESOURCE = "poddisruptionbudgets"
_LABEL = "gridctl/guard"
_JOB_UID, _INDEX = "batch.kubernetes.io/controller-uid", "batch.kubernetes.io/job-completion-index"
_WHY = (
    "These pods hold ranks of a training job. Cordon the node, and gridctl proposes to move them:"
    " see `gridctl incidents`. If gridctl no longer runs, delete this budget."
)


class Budgets:
    """Raises as `Kube` does. The budgets of other fleets and other people are never touched."""

    def __init__(self, kube: Kube, fleet: str) -> None:
        self._kube = kube
        self._mark = hashlib.sha256(fleet.encode()).hexdigest()[:16]  # not every name is a valid label

    async def read(self, namespace: str) -> dict[str, Budget]:
        """Return them by their Job's UID; "": of all namespaces. One that was edited has no indexes."""
        params = {"labelSelector": f"{_LABEL}={self._mark}"}
        listed = await self._kube.call("list", _RESOURCE, namespace=namespace, params=params)
        return {budget.job_uid: budget for budget in map(_budget_of, listed["items"]) if budget}

    async def create(self, budget: Budget) -> None:
        """The Job owns it, so it is deleted with the Job even if gridctl is gone."""
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": budget.job, "uid": budget.job_uid}
        metadata = {
            "name": _name(budget.job, budget.job_uid),
            "labels": {_LABEL: self._mark},
            "annotations": {
                "kubernetes.io/description": _WHY,
                "gridctl/job": f"{budget.job}/{budget.job_uid}",
            },
            "ownerReferences": [owner],
        }
        body = {"metadata": metadata, "spec": _spec(budget.job_uid, budget.indexes)}
        await self._kube.call("create", _RESOURCE, namespace=budget.namespace, body=body)

    async def change(self, budget: Budget) -> None:
        unset = {"maxUnavailable": None, "unhealthyPodEvictionPolicy": None}
        await self._write("patch", budget, {"spec": _spec(budget.job_uid, budget.indexes) | unset})

    async def delete(self, budget: Budget) -> None:
        try:
            await self._write("delete", budget, None)
        except KubeRefused as error:
            if error.status != 404:
                raise

    async def _write(self, verb: str, budget: Budget, body: Any) -> None:
        name = _name(budget.job, budget.job_uid)
        await self._kube.call(verb, _RESOURCE, name, namespace=budget.namespace, body=body)


def _name(job: str, job_uid: str) -> str:
    return f"gridctl-{job}-{job_uid[:8]}"


def _spec(job_uid: str, indexes: frozenset[int]) -> dict[str, Any]:
    """A Job has no scale, so only a whole number as minAvailable works."""
    among = {"key": _INDEX, "operator": "In", "values": [str(index) for index in sorted(indexes)]}
    selector = {"matchLabels": {_JOB_UID: job_uid}, "matchExpressions": [among]}
    return {"minAvailable": len(indexes), "selector": selector}


def _budget_of(item: dict[str, Any]) -> Budget | None:
    metadata, spec = item["metadata"], item["spec"]
    job, _, uid = metadata.get("annotations", {}).get("gridctl/job", "").partition("/")
    if metadata["name"] != _name(job, uid):  # somebody's copy
        return None
    terms = spec.get("selector", {}).get("matchExpressions", [])
    indexes = frozenset(int(value) for term in terms for value in term.get("values", []) if value.isdecimal())
    intact = _spec(uid, indexes).items() <= spec.items()
    return Budget(
        namespace=metadata["namespace"], job=job, job_uid=uid, indexes=indexes if intact else frozenset()
    )


async def evict(kube: Kube, pod: KubePod, *, dry_run: bool = False) -> None:
    """Evict this pod, never a later one of its name. Raises `KubeRefused`, with 429 if a budget forbids."""
    body = {
        "apiVersion": "policy/v1",
        "kind": "Eviction",
        "metadata": {"name": pod.name, "namespace": pod.namespace},
        "deleteOptions": {"preconditions": {"uid": pod.uid}, "dryRun": ["All"] if dry_run else []},
    }
    try:
        await kube.call("create", "pods/eviction", pod.name, namespace=pod.namespace, body=body)
    except KubeRefused as error:
        if error.status != 404:
            raise
