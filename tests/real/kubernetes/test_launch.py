"""`gridctl launch` in the manual's Indexed Job, on real kubelets: by itself, and in a site's fleet."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.fleets.command_line import without_error
from support.fleets.one_line import COMMAND, COUNTER, PACE, SESSION, Training
from support.fleets.resized import ResizedTraining
from support.fleets.swap_fleet import wait_for
from support.kubernetes.cluster import GPUS, Cluster, with_this_python
from support.kubernetes.node_agents import in_state, node_agents, ready
from support.kubernetes.training import EXAMPLES, losses, script
from support.kubernetes.training import Training as SiteJob
from support.manual import page_shows

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]


class LaunchedJob:
    """launch.yaml with one rank in each pod, in a namespace of its own. Its volume is `folder`."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.folder, self.namespace = cluster, folder, cluster.namespace()
        self.manifest = yaml.safe_load((EXAMPLES / "launch.yaml").read_text())
        self.manifest["metadata"]["namespace"] = self.namespace
        template = self.manifest["spec"]["template"]
        template["spec"] = with_this_python(template["spec"])
        self.container = template["spec"]["containers"][0]
        self.container["command"][-4:] = ["--nproc-per-node=1", "--", *COMMAND]
        self.container["resources"] = {"limits": GPUS}
        self.container["env"].remove({"name": "USER", "value": "test"})  # the image does not know its user
        self.container["env"] += [{"name": n, "value": v} for n, v in PACE.items() if n != "OMP_NUM_THREADS"]

    def start(self, source: Path, *flags: str) -> Training:
        training = Training(self.folder, source, 2)
        self.container["command"][2:2] = flags
        self.submit()
        return training

    def submit(self) -> None:
        user = self.manifest["spec"]["template"]["spec"]["securityContext"]["runAsUser"]
        for path in (self.folder, *self.folder.rglob("*")):
            os.chown(path, user, user)
        self.cluster.apply(*self._volume(), self.manifest)

    def _volume(self) -> list[dict[str, Any]]:
        both = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        size = {"storage": "1Gi"}
        volume = both | {"capacity": size, "hostPath": {"path": str(self.folder)}}
        claim = both | {"resources": {"requests": size}, "volumeName": self.namespace}
        claimed = {"name": "shared", "namespace": self.namespace}
        return [
            {"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec}
            for kind, metadata, spec in (
                ("PersistentVolume", {"name": self.namespace}, volume),
                ("PersistentVolumeClaim", claimed, claim),
            )
        ]

    def kubectl(self, *words: str) -> str:
        return self.cluster.kubectl("-n", self.namespace, *words)

    def pods(self) -> list[dict[str, Any]]:
        return self.cluster.call("GET", f"/api/v1/namespaces/{self.namespace}/pods")["items"]

    def pod(self, index: int) -> str:
        """Wait until a pod of that index runs, and return its name."""

        def running() -> list[str]:
            live = (p for p in self.pods() if "deletionTimestamp" not in p["metadata"])
            names = (p["metadata"]["name"] for p in live if p["status"]["phase"] == "Running")
            return [name for name in names if name.startswith(f"lm-{index}-")]

        return wait_for(f"pod {index} runs", running)[0]

    def log(self, pod: str) -> str:
        return self.cluster.run("kubectl", "-n", self.namespace, "logs", pod).stdout

    def says(self, pod: str, text: str) -> None:
        wait_for(f"{pod} prints {text!r}", lambda: text in self.log(pod))

    def gridctl(self, pod: str, *words: str) -> Any:
        words = ("-n", self.namespace, "exec", pod, "--", "gridctl", *words, "-o", "json")
        return json.loads(without_error(self.cluster.run("kubectl", *words).stdout) or "[]")

    def is_protected(self, pod: str, nodes: int = 3) -> None:
        def reachable() -> int:
            return sum(node["reachable"] for node in self.gridctl(pod, "nodes"))

        wait_for(f"the controller reaches {nodes} nodes", lambda: reachable() == nodes)

    def processes(self, pod: str) -> str:
        return self.kubectl("exec", pod, "--", "ps", "-o", "stat,args")

    def kill(self, pod: str) -> None:
        """From its node, since nothing in a container can kill its first process."""
        (found,) = (one for one in self.pods() if one["metadata"]["name"] == pod)
        container = found["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
        node = found["spec"]["nodeName"]
        ctr = ["ctr", "--address", self.cluster.root / node / "containerd.sock", "-n", "k8s.io"]
        subprocess.run([*self.cluster.enter, *ctr, "tasks", "kill", "-s", "KILL", container], check=True)

    def status(self) -> dict[str, Any]:
        return self.cluster.call("GET", f"/apis/batch/v1/namespaces/{self.namespace}/jobs/lm")["status"]

    def outcome(self) -> tuple[str, str]:
        """Wait for the Job's end, and return its condition and the reason."""

        def ends() -> list[tuple[str, str]]:
            found = self.status().get("conditions", [])
            return [(one["type"], one["reason"]) for one in found if one["type"] in ("Complete", "Failed")]

        return wait_for("the Job ends", ends)[0]


def holder(training: Training, rank: int) -> str:
    """Return the host name of the pod in which the counter has last started that rank."""
    return json.loads((training.folder / f"out/environ-{rank}.json").read_text())["HOSTNAME"]


@pytest.fixture
def job(cluster: Cluster, tmp_path: Path) -> Iterator[LaunchedJob]:
    made = LaunchedJob(cluster, tmp_path / "shared")
    yield made
    for pod in made.pods():
        name = pod["metadata"]["name"]
        print(f"== {name} {pod['status']['phase']}\n{made.log(name)[-4000:]}")
    for log in made.folder.glob(".gridctl/jobs/*/controller/controller.log"):
        print(f"== {log}\n{log.read_text(errors='replace')[-3000:]}")
    made.kubectl("delete", "job", "lm", "--cascade=foreground", "--ignore-not-found")


@pytest.mark.rotating
def test_a_deleted_pod_a_killed_pod_and_the_controllers_pod_are_replaced(job) -> None:
    training = job.start(COUNTER)
    training.advances()
    first, second, spare = map(job.pod, range(3))
    job.is_protected(first)
    if "spare node" in job.log(first):
        assert "job train has 2 ranks on 2 nodes, and 1 spare node; it is a new job" in job.log(first)
        page_shows("deploy/kubernetes.md", job.log(first))
    else:  # training waits only a few seconds for a spare's pod
        job.says(spare, "joins the running job train as a spare")

    job.kubectl("delete", "pod", second)
    training.advances()
    assert holder(training, 1) == "lm-2"
    job.says(job.pod(1), "joins the running job train as a spare")
    job.is_protected(first)
    assert not job.status().get("failed")

    job.kill(first)
    wait_for("the new spare has rank 0", lambda: holder(training, 0) == "lm-1")
    training.advances()
    job.says(job.pod(0), "joins the running job train as a spare")
    job.is_protected(spare)
    assert job.gridctl("job/lm", "jobs")[0]["name"] == "train"
    assert "\nZ" not in job.processes(spare)  # as pid 1, the launcher inherits every orphan

    assert "in_folder" in job.processes(spare)
    job.kubectl("delete", "pod", spare, "--force", "--grace-period=0", "--wait=false")
    wait_for("the new spare has rank 1", lambda: holder(training, 1) == "lm-0")
    training.advances()
    assert "takes over from lm-2" in job.log(job.pod(0)) + job.log(job.pod(1))
    training.stop_soon()
    assert job.outcome()[0] == "Complete"
    assert [path.name for path in training.job().starts.iterdir()] == ["1"]


@pytest.mark.rotating
def test_a_deletion_a_kill_and_a_suspension_change_no_loss(job, tmp_path) -> None:
    training = job.start(SESSION)
    training.advances(30)
    job.is_protected(job.pod(0))
    job.kubectl("delete", "pod", job.pod(1))
    training.advances(30)
    job.is_protected(job.pod(1))
    job.kill(job.pod(2))  # with the controller
    training.advances(30)
    assert [path.name for path in training.job().starts.iterdir()] == ["1"]

    job.kubectl("patch", "job", "lm", "-p", '{"spec": {"suspend": true}}')
    wait_for("no pod runs", lambda: all(pod["status"]["phase"] == "Failed" for pod in job.pods()))
    last = training.step()
    job.kubectl("patch", "job", "lm", "-p", '{"spec": {"suspend": false}}')
    training.advances()
    job.says(job.pod(0), "it continues its start 1")
    training.stop_soon()
    assert job.outcome()[0] == "Complete"
    assert [row[0] for row in training.rows(0)].count(last) == 1  # the suspension has lost no step
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_without_a_spare_the_job_waits_for_the_pods_successor(job) -> None:
    job.manifest["spec"] |= {"completions": 2, "parallelism": 2}
    job.container["command"].remove("--spares=1")
    training = job.start(COUNTER)
    training.advances()
    job.is_protected(job.pod(0), nodes=2)
    job.kubectl("delete", "pod", job.pod(0))
    training.advances()
    training.stop_soon()
    assert job.outcome()[0] == "Complete"


@pytest.mark.rotating
def test_pods_that_share_no_folder_outlive_a_deleted_pod(job, tmp_path) -> None:
    """gridctl's folder is each pod's own. The volume only lets the test read the script's losses."""
    job.manifest["spec"] |= {"completions": 2, "parallelism": 2}
    job.manifest["spec"]["template"]["spec"]["subdomain"] = "lm"
    job.container["command"].remove("--spares=1")
    job.container["env"].append({"name": "GRIDCTL_JOB_SECRET", "value": "a secret of this test"})
    selector = {"batch.kubernetes.io/job-name": "lm"}
    service = {"clusterIP": "None", "selector": selector, "publishNotReadyAddresses": True}
    about = {"name": "lm", "namespace": job.namespace}
    job.cluster.apply({"apiVersion": "v1", "kind": "Service", "metadata": about, "spec": service})
    training = job.start(SESSION, "--folder=/dev/shm/gridctl", "--master-addr=lm-0.lm")
    training.advances(60)
    job.says(job.pod(0), "the nodes share no folder")
    job.kubectl("delete", "pod", job.pod(1))
    training.advances(30)
    job.says(job.pod(0), "is over: recovered")
    training.stop_soon()
    assert job.outcome()[0] == "Complete"
    assert not (job.folder / ".gridctl").exists()
    training.check_against_torchrun(tmp_path / "reference")


@pytest.mark.rotating
def test_a_script_that_always_fails_fails_the_job(job) -> None:
    training = job.start(COUNTER)
    for rank in range(2):
        (job.folder / "out" / f"fail-{rank}").write_text("7")
    assert job.outcome() == ("Failed", "PodFailurePolicy")
    assert "exit code 7 " in job.status()["conditions"][-1]["message"]
    assert [path.name for path in training.job().starts.iterdir()] == ["1"]


@pytest.mark.rotating
def test_pods_with_their_nodes_network_meet_by_rdzv_id(job) -> None:
    job.manifest["spec"]["template"]["spec"]["hostNetwork"] = True
    training = job.start(COUNTER, "--rdzv-id=lm")
    training.stop_at(30)
    assert job.outcome()[0] == "Complete"
    assert {holder(training, rank) for rank in range(2)} < set(job.cluster.nodes)


@pytest.mark.rotating
def test_a_pod_that_mounts_the_sites_socket_joins_its_fleet(cluster, memory, tmp_path) -> None:
    def launched(*flags: str) -> SiteJob:
        made = SiteJob(cluster, tmp_path, "site")
        line = ["gridctl", "launch", "--nnodes=2", "--spares=1", *flags, "--", "python", *script(tmp_path)]
        made.container["command"] = line
        return made

    with node_agents(cluster, memory, 'auto = "unattended"\n') as client:
        with launched() as job:
            ready(client, job)
            name, spare = in_state(client, "training").name, job.place(2)[1]
            assert f"job {name} joins the site's fleet" in cluster.kubectl("logs", job.place(0)[0])
            assert "in_folder" not in cluster.kubectl("exec", job.place(2)[0], "--", "ps", "-o", "args")
            wait_for(
                "checkpoints", lambda: all(r.protection.saving for r in in_state(client, "training").ranks)
            )
            cluster.kubectl("delete", "pod", job.place(1)[0])
            job.trains()
            assert in_state(client, "training").ranks[1].node == spare
        with launched() as job:
            job.trains()
            job.stop()
            assert wait_for("the Job ends", job.outcome) == "Complete"
        assert [step for step, _ in losses(tmp_path, 0)].count(0) == 1
        with launched("--fresh") as job:
            wait_for("it begins anew", lambda: [step for step, _ in losses(tmp_path, 0)].count(0) == 2)


@pytest.mark.rotating
@pytest.mark.parametrize("script", ["with_trainer", "own_loop fsdp 1"])
def test_without_room_for_a_pod_the_job_goes_on_two_and_returns_to_four(job, tmp_path, script) -> None:
    training = ResizedTraining(job.folder, *script.split())
    job.manifest["spec"] |= {"completions": 4, "parallelism": 4}
    job.container["command"] = ["gridctl", "launch", "--nnodes=2:4", "--", *training.command]
    job.container["resources"] = {}  # the cluster has fewer nodes than that
    job.submit()
    training.trains_on(4, 15)
    wait_for("a checkpoint", lambda: job.gridctl(job.pod(0), "checkpoint", "list"))
    job.cluster.kubectl("cordon", *job.cluster.nodes)
    try:
        job.kubectl("delete", "pod", job.pod(1), "--wait=false")
        training.trains_on(2, 15)
    finally:
        job.cluster.kubectl("uncordon", *job.cluster.nodes)
    training.trains_on(4)
    training.stop_soon()
    assert job.outcome()[0] == "Complete"
    assert training.sizes() == [4, 2, 4]
    assert [training.repeated_steps(attempt) for attempt in (1, 2)] == [0, 0]
    training.check_same_training(tmp_path / "reference")
