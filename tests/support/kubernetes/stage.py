"""A test's own nodes, pods and Jobs on the shared API server."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gridctl.model.cluster.kubernetes import KubernetesAccess
from gridctl.ports.kubernetes.permissions import NEEDED
from support.kubernetes.api_server import ApiServer

POD = {
    "restartPolicy": "Never",
    "containers": [{"name": "train", "image": "none", "resources": {"limits": {"nvidia.com/gpu": "8"}}}],
}


class Stage:
    def __init__(self, api: ApiServer) -> None:
        self.api, self.namespace = api, api.namespace()
        self.pods = f"/api/v1/namespaces/{self.namespace}/pods"
        self.jobs = f"/apis/batch/v1/namespaces/{self.namespace}/jobs"
        self.nodes: list[str] = []

    def access(self, kubeconfig: Path | None = None, **more: Any) -> KubernetesAccess:
        settings = {"namespaces": [self.namespace], "timeout_s": 30.0} | more
        return KubernetesAccess(kubeconfig=str(kubeconfig or self.api.kubeconfig), **settings)

    def account(self, *without: str) -> Path:
        """A kubeconfig with just the needed permissions, less those given as "VERB RESOURCE"."""
        return self.api.kubeconfig_allowed(
            [
                {"apiGroups": [rule.group], "resources": [rule.resource], "verbs": [verb]}
                for rule in NEEDED
                for verb in rule.verbs
                if f"{verb} {rule.resource}" not in without
            ]
        )

    def node(self, labels: dict[str, str] | None = None) -> str:
        self.nodes.append(name := f"{self.namespace}-{len(self.nodes)}")
        status = {"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"nvidia.com/gpu": "8"}}
        self.api.call(
            "POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status}
        )
        return name

    def pod(self, name: str, node: str = "", **metadata: Any) -> str:
        pod = {"metadata": {"name": name, **metadata}, "spec": POD | {"nodeName": node}}
        return self.api.call("POST", self.pods, pod)["metadata"]["uid"]

    def job(self, name: str, **spec: Any) -> dict[str, Any]:
        """Return the reference that makes a pod this Job's."""
        job = {"metadata": {"name": name}, "spec": {"template": {"spec": POD}, **spec}}
        uid = self.api.call("POST", self.jobs, job)["metadata"]["uid"]
        return {"apiVersion": "batch/v1", "kind": "Job", "name": name, "uid": uid, "controller": True}


@pytest.fixture
def stage(api: ApiServer) -> Iterator[Stage]:
    yield (made := Stage(api))
    for path in [made.pods, made.jobs, *(f"/api/v1/nodes/{name}" for name in made.nodes)]:
        api.request("DELETE", path, {"gracePeriodSeconds": 0, "propagationPolicy": "Background"})
