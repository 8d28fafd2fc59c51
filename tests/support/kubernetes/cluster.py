"""A real cluster on one machine: the control plane, and nodes that each have a kubelet and a containerd.

It lives in network namespaces that have no way out. There is no kube-proxy: only headless services work.
"""

import ctypes
import json
import os
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from support.fleets.agents import wait_for
from support.kubernetes import dns, images, node
from support.kubernetes.api_server import ApiServer
from support.kubernetes.programs import output
from support.programs import need

GATEWAY = "10.80.0.1"
GPUS = {"nvidia.com/gpu": "1"}  # a number for the scheduler, without a device


class Cluster(ApiServer):
    """Commands that begin with `enter`, and functions given to `inside`, reach its nodes and pods."""

    def __init__(self, root: Path, nodes: int) -> None:
        super().__init__(root, "10.96.0.1", 443)  # where pods expect the service `kubernetes`
        self.nodes = {f"n{number}": f"10.80.0.{10 + number}" for number in range(nodes)}
        self._tokens = {name: self._user(f"system:node:{name}", "system:nodes") for name in self.nodes}
        self._cgroups: list[Path] = []
        self._ended = threading.Event()
        self._threads = ThreadPoolExecutor(16, initializer=self._enter_network)

    def boot(self) -> None:
        self.enter = self._new_network("control")
        self._ip(
            self.enter,
            "link add br0 address 02:00:00:00:00:01 up type bridge",  # else it changes with its ports
            f"address add {GATEWAY}/24 dev br0",
            f"address add {self.address}/32 dev br0",
        )
        self.start()
        self._threads.submit(self._serve_names)
        common = f"--kubeconfig {self.kubeconfig} --secure-port 0 --leader-elect=false".split()
        own = f"--root-ca-file ca.crt --flex-volume-plugin-dir {self.root}/plugins".split()
        self.spawn("manager", need("kube-controller-manager"), *common, *own)
        self.spawn("scheduler", need("kube-scheduler"), *common)
        for number, name in enumerate(self.nodes):
            self._boot_node(name, number)
        archive = images.busybox(self.root / "busybox")
        wait_for("the nodes are ready", self.all_ready)
        self.load(archive)
        for name in self.nodes:
            status = {"capacity": GPUS, "allocatable": GPUS}
            self.call("PATCH", f"/api/v1/nodes/{name}/status", {"status": status})

    def close(self) -> None:
        self._ended.set()
        self._threads.shutdown()
        super().close()
        for group in self._cgroups:
            node.remove_cgroup(group)

    def inside(self, function: Callable[..., Any], *args: Any) -> Any:
        """Call it in the control plane's network. The sockets and processes that it makes stay there."""
        return self._threads.submit(function, *args).result()

    def request(self, method: str, path: str, body: Any = None) -> httpx.Response:
        return self.inside(super().request, method, path, body)

    def on(self, name: str) -> list[str]:
        """Put before a command, runs it on that node, even if the node is cut off."""
        pid = self._processes[name].pid
        return ["nsenter", f"--target={pid}", "--net", "--mount", f"--pid=/proc/{pid}/ns/pid_for_children"]

    def load(self, archive: Path) -> None:
        """Give every node an image."""

        def into(name: str) -> None:
            address = self.root / name / "containerd.sock"
            output(self.run("ctr", "--address", address, "-n", "k8s.io", "images", "import", archive))

        list(self._threads.map(into, self.nodes))

    def link(self, name: str, *, up: bool) -> None:
        """Cut a node off, or heal it. Its containers keep running."""
        self._ip(self.enter, f"link set to-{name} {'up' if up else 'down'}")

    def all_ready(self) -> bool:
        for name, process in self._processes.items():
            assert process.poll() is None, (self.root / f"{name}.log").read_text()[-2000:]
        found = self.call("GET", "/api/v1/nodes")["items"]
        return len(found) == len(self.nodes) and not any(item["spec"].get("taints") for item in found)

    def _boot_node(self, name: str, number: int) -> None:
        folder, address, pods = self.root / name, self.nodes[name], f"10.244.{number}.0/24"
        there = self._new_network(name)
        self._ip(
            self.enter,
            f"link add to-{name} type veth peer name eth0 netns {self._processes[f'{name}-network'].pid}",
            f"link set to-{name} master br0 up",
            f"route add {pods} via {address}",
        )
        self._ip(
            there,
            f"address add {address}/24 dev eth0",
            "link set eth0 up",
            f"route add default via {GATEWAY}",
        )
        node.configure(folder, address, pods, self.ca, GATEWAY)
        self._cgroups += (groups := node.make_cgroups(f"{self.root.name}-{name}"))
        join = "".join(f"echo 0 >{shlex.quote(str(group))}/cgroup.procs; " for group in groups)
        apart = 'exec unshare --pid --kill-child --mount-proc --uts --cgroup bash "$@"'
        options = f"""--config kubelet.json --kubeconfig {self.kubeconfig_with(self._tokens[name])}
            --node-ip {address} --node-labels topology.kubernetes.io/zone=zone{number // 2}"""
        first = [Path(__file__).with_name("node.sh"), name, folder, need("kubelet"), *options.split()]
        self.spawn(name, *there, "sh", "-ec", join + apart, "sh", *first)

    def _new_network(self, name: str) -> list[str]:
        """A process holds the namespace, so that none is left behind."""
        script = "ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward; echo made; exec sleep inf"
        self.spawn(f"{name}-network", "unshare", "--net", "sh", "-ec", script)
        wait_for(f"{name} has a network", lambda: "made" in (self.root / f"{name}-network.log").read_text())
        return ["nsenter", f"--net=/proc/{self._processes[f'{name}-network'].pid}/ns/net"]

    def _enter_network(self) -> None:
        with open(self.enter[1].removeprefix("--net=")) as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0

    def _ip(self, there: list[str], *lines: str) -> None:
        subprocess.run([*there, "ip", "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)

    def _serve_names(self) -> None:
        listener = socket.socket(type=socket.SOCK_DGRAM)
        listener.bind((GATEWAY, 53))
        path = "/apis/discovery.k8s.io/v1/endpointslices"
        dns.serve(listener, lambda: self._http.get(path).raise_for_status().json()["items"], self._ended)


def with_this_python(pod: dict[str, Any]) -> dict[str, Any]:
    """A pod's spec in which `python`, `gridagent` and torch are the tests' own, mounted from the machine."""
    pod = json.loads(json.dumps(pod))
    wanted = {Path(p) for p in ("/lib", "/lib64", "/usr", sys.base_prefix, sys.prefix, *sys.path) if p}
    # Debian links a file of the standard library to there, and the demo trains on the library's text.
    wanted.add(Path("/etc/python{}.{}".format(*sys.version_info)))
    folders = sorted(p for p in wanted if p.is_absolute() and p.is_dir() and not wanted & set(p.parents))
    named = {f"machine-{number}": str(folder) for number, folder in enumerate(folders)}
    pod.setdefault("volumes", []).extend({"name": n, "hostPath": {"path": p}} for n, p in named.items())
    settings = {
        "PATH": f"{sys.prefix}/bin:/bin",
        "OMP_NUM_THREADS": "1",
        "GRIDAGENT_DISCOVER": "0",
        "USER": "test",
    }
    for container in pod["containers"]:
        container |= {"image": images.BUSYBOX, "imagePullPolicy": "Never"}
        container.setdefault("env", []).extend({"name": n, "value": v} for n, v in settings.items())
        mounts = ({"name": n, "mountPath": p, "readOnly": True} for n, p in named.items())
        container.setdefault("volumeMounts", []).extend(mounts)
    return pod


def skip_unless_possible() -> None:
    need("kubelet", "kube-apiserver", "kubectl", "etcd", "ip")
    need("containerd", "ctr", "runc", "host-local", "busybox", "buildah")
    if os.getuid() or subprocess.run("unshare --net --pid --fork --mount-proc true".split()).returncode:
        pytest.skip("kubelets need root, and the right to make namespaces")
    if not os.access(node.CGROUPS / "memory", os.W_OK):
        pytest.skip("the test cluster needs writable cgroups of version 1")


@contextmanager
def running_cluster(nodes: int = 3) -> Iterator[Cluster]:
    skip_unless_possible()
    # A node has its own /run and /var/lib, and the path of a socket must be short.
    with (
        tempfile.TemporaryDirectory(prefix="kube-", dir="/tmp") as root,
        closing(Cluster(Path(root), nodes)) as cluster,
    ):
        cluster.boot()
        yield cluster
