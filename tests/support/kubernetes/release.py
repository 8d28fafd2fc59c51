"""The Helm chart, installed in the test cluster."""

import json
import os
import subprocess
from typing import Any

from support.fleets.agents import wait_for
from support.kubernetes import images
from support.kubernetes.cluster import Cluster
from support.kubernetes.programs import output

CHART = images.CONTAINERFILE.with_name("chart")
USER = 7440


class Release:
    """`values` are added to the chart's. The nodes must have the image."""

    def __init__(self, cluster: Cluster, **values: Any) -> None:
        self.cluster, self.namespace = cluster, cluster.namespace()
        for name in cluster.nodes:  # each agent takes /dev/shm for its own node's
            subprocess.run([*cluster.on(name), "mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
        self.values = {
            "image": images.GRIDCTL,
            "imagePullPolicy": "Never",
            "namespaces": ["default"],
            # The devices and the kernel log are this machine's, not a node's.
            "agent": {"privileged": False, "env": [{"name": "GRIDAGENT_DISCOVER", "value": "0"}]},
            **values,
        }

    def folder(self, name: str) -> str:
        """A new folder that controllers can write on every node."""
        (path := self.cluster.root / self.namespace / name).mkdir(parents=True)
        os.chown(path, USER, USER)
        return str(path)

    def add_volume(self, name: str) -> None:
        """Like network storage, it follows its pod to another node."""
        spec = {
            "capacity": {"storage": "20Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": self.folder(name)},
        }
        volume = {"metadata": {"name": f"{self.namespace}-{name}"}, "spec": spec}
        self.cluster.call("POST", "/api/v1/persistentvolumes", volume)

    def helm(self, verb: str, *options: str) -> None:
        """Install or upgrade, and wait until all pods are new and all agents answer."""
        argv = [verb, "gridctl", CHART, "-n", self.namespace, "-f", "-", *options]
        self.cluster.helm(*argv, stdin=json.dumps(self.values))
        self.settle()

    def settle(self) -> None:
        for name in ("statefulset/gridctl", "daemonset/gridctl-agent"):
            self.kubectl("rollout", "status", name, "--timeout=240s")
        everybody = set(self.cluster.nodes)
        wait_for("all answer", lambda: {n["name"] for n in self.read("nodes") if n["reachable"]} == everybody)

    def kubectl(self, *args: str) -> str:
        return self.cluster.kubectl("-n", self.namespace, *args)

    def run(self, *args: str, pod: int = 0) -> subprocess.CompletedProcess[str]:
        there = ["-n", self.namespace, "exec", f"gridctl-{pod}", "--"]
        return self.cluster.run("kubectl", *there, "gridctl", *args)

    def gridctl(self, *args: str, pod: int = 0) -> str:
        return output(self.run(*args, pod=pod))

    def read(self, *args: str, pod: int = 0) -> Any:
        return json.loads(self.gridctl(*args, "-o", "json", pod=pod))

    def pods(self, namespace: str = "") -> dict[str, Any]:
        found = self.cluster.call("GET", f"/api/v1/namespaces/{namespace or self.namespace}/pods")["items"]
        return {pod["metadata"]["name"]: pod for pod in found}

    def print_logs(self) -> None:
        """pytest shows them if a test has failed."""
        print(self.cluster.kubectl("get", "pods,jobs,pdb", "-A", "-o", "wide"))
        for log in sorted(self.cluster.root.glob("*/log/pods/*/*/*.log")):
            print(f"--- {log.relative_to(self.cluster.root)}\n{log.read_text()[-2000:]}")
