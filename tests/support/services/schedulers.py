"""What an administrator does to nodes n1..nN with a scheduler's own tools, in the same words for both."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from gridctl.ports.kubernetes.permissions import NEEDED
from support.fleets.agents import wait_for
from support.kubernetes.api_server import ApiServer
from support.services.slurm import Cluster, state

POD = {
    "restartPolicy": "Never",
    "containers": [{"name": "c", "image": "none", "resources": {"limits": {"nvidia.com/gpu": "1"}}}],
}


class SlurmAdmin:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.conf = cluster, f"{cluster.root}/slurm.conf"
        self.fleet_toml = f'[slurm]\nconf = "{self.conf}"\ntimeout_s = 30\n'

    def drain(self, node: str) -> None:
        self.cluster("scontrol", "update", f"NodeName={node}", "State=DRAIN", "Reason=bad cable")

    take_over = drain

    def resume(self, node: str) -> None:
        self.cluster("scontrol", "update", f"NodeName={node}", "State=RESUME")

    def shown(self, node: str) -> str:
        """What the tools say about a drained node; "" if it is in service."""
        text = state(self.cluster, node)
        return text if text.startswith("drain") else ""

    def run_on(self, node: str) -> str:
        job = self.cluster("sbatch", "--parsable", f"-w{node}", "--wrap", "sleep 3600")
        wait_for("it runs", lambda: self.cluster("squeue", "-hj", job, "-o%T") == "RUNNING")
        return job

    def end_work(self) -> None:
        self.cluster("scancel", "--user=root")
        wait_for("no job is left", lambda: not self.cluster("squeue", "-h"))

    def reset(self) -> None:
        self.end_work()
        for name in self.cluster.names:
            with suppress(OSError):  # it is not drained
                self.resume(name)


def is_held(node: dict[str, Any]) -> bool:
    return {"key": "gridctl/held", "effect": "NoSchedule"} in node["spec"].get("taints", [])


class KubeAdmin:
    """gridctl gets only the permissions that it declares. No kubelet runs, so a deleted pod stays."""

    def __init__(self, api: ApiServer, count: int) -> None:
        self.api, self.names, self.namespace = api, [f"n{n + 1}" for n in range(count)], api.namespace()
        self.pods = f"/api/v1/namespaces/{self.namespace}/pods"
        self.kubeconfig = api.kubeconfig_allowed(
            [{"apiGroups": [p.group], "resources": [p.resource], "verbs": list(p.verbs)} for p in NEEDED]
        )
        self.fleet_toml = f'[kubernetes]\nkubeconfig = "{self.kubeconfig}"\ntimeout_s = 30\n'
        self.reset()

    def drain(self, node: str) -> None:
        self.api.kubectl("cordon", node)

    def take_over(self, node: str) -> None:
        self.resume(node)
        self.drain(node)

    def resume(self, node: str) -> None:
        self.api.kubectl("uncordon", node)
        if is_held(self.api.call("GET", f"/api/v1/nodes/{node}")):
            self.api.kubectl("taint", "node", node, "gridctl/held-")

    def shown(self, node: str) -> str:
        found = self.api.call("GET", f"/api/v1/nodes/{node}")
        return f"cordoned {found['metadata'].get('annotations')}" * (
            is_held(found) or found["spec"].get("unschedulable", False)
        )

    def run_on(self, node: str, **metadata: Any) -> str:
        body = {"metadata": {"generateName": "p-", **metadata}, "spec": POD | {"nodeName": node}}
        made = self.api.call("POST", self.pods, body)["metadata"]
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        self.api.call("PATCH", f"{self.pods}/{made['name']}/status", {"status": status})
        return made["uid"]

    def end_work(self, name: str = "") -> None:
        self.api.call("DELETE", f"{self.pods}/{name}".rstrip("/"), {"gracePeriodSeconds": 0})

    def reset(self) -> None:
        self.close()
        for name in self.names:
            self.api.call(
                "POST",
                "/api/v1/nodes",
                {"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}},
            )

    def close(self) -> None:
        for pod in self.api.call("GET", "/api/v1/pods")["items"]:  # also those that other tests have left
            if pod["spec"].get("nodeName") in self.names:
                path = "/api/v1/namespaces/{namespace}/pods/{name}".format(**pod["metadata"])
                self.api.request("DELETE", path, {"gracePeriodSeconds": 0})
        for name in self.names:
            self.api.request("DELETE", f"/api/v1/nodes/{name}")


@contextmanager
def slurm_admin(count: int) -> Iterator[SlurmAdmin]:
    with closing(Cluster(count)) as cluster:
        cluster.up()
        yield SlurmAdmin(cluster)
