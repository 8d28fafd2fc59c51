"""The files and cgroups of one node of the test cluster."""

import json
import os
from pathlib import Path

from support.fleets.agents import wait_for
from support.kubernetes.images import BUSYBOX

CNI = Path("/usr/lib/cni")
CGROUPS = Path("/sys/fs/cgroup")


def configure(folder: Path, address: str, pods: str, ca: Path, dns: str) -> None:
    (folder / "cni").mkdir(parents=True)
    bridge = {"type": "bridge", "isDefaultGateway": True, "ipam": {"type": "host-local", "subnet": pods}}
    network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
    (folder / "cni/pods.conflist").write_text(json.dumps(network))
    (folder / "containerd.toml").write_text(f"""
        version = 2
        root = "{folder}/containerd"
        # The first writes to /opt, the second loads a kernel module.
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        [grpc]
        address = "{folder}/containerd.sock"
        [plugins."io.containerd.grpc.v1.cri"]
        cni = {{ bin_dir = "{CNI}", conf_dir = "{folder}/cni" }}
        disable_apparmor = true
        restrict_oom_score_adj = true
        sandbox_image = "{BUSYBOX}"
    """)
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": address,
        "authentication": {"x509": {"clientCAFile": str(ca)}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [dns],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{folder}/containerd.sock",
        "evictionHard": {"memory.available": "100Mi"},
        "failCgroupV1": False,
        "failSwapOn": False,
        "imageGCHighThresholdPercent": 100,
        "makeIPTablesUtilChains": False,
        "oomScoreAdj": 0,
        "protectKernelDefaults": True,  # fail rather than change a setting of the machine
        "resolvConf": "",
        "syncFrequency": "5s",  # how soon a pod sees a changed ConfigMap
        "volumePluginDir": f"{folder}/plugins",
    }
    (folder / "kubelet.json").write_text(json.dumps(kubelet))


def make_cgroups(name: str) -> list[Path]:
    """A new cgroup below this process's, in each hierarchy."""
    made = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, hierarchy, own = line.split(":", 2)
        if hierarchy:
            group = CGROUPS / hierarchy.removeprefix("name=") / own.lstrip("/") / name
            group.mkdir()
            made.append(group)
            if (shares := group / "cpu.shares").exists():  # else a whole node weighs as much as one process
                shares.write_text(str(4 * 1024))
            for file in ("cpuset.cpus", "cpuset.mems") if hierarchy == "cpuset" else ():
                (group / file).write_text((group.parent / file).read_text())
    return made


def remove_cgroup(group: Path) -> None:
    def removed() -> bool:
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
        return True

    wait_for(f"the processes of {group} have ended", removed)
