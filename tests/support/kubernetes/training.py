"""The manual's example Job on the test cluster, with the demo's training script."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import yaml

from support.fleets.swap_fleet import wait_for
from support.kubernetes.cluster import GPUS, Cluster, with_this_python
from support.kubernetes.programs import REPOSITORY

EXAMPLES = REPOSITORY / "docs/examples/kubernetes"


class Training:
    """Two pods with ranks and a spare pod. Only the script's logs and its stop file are in `out`."""

    def __init__(
        self, cluster: Cluster, out: Path, name: str = "lm", ranks_per_pod: int = 1, *, resumes: bool = False
    ) -> None:
        self.cluster, self.out, self.name, self.ranks = cluster, out, name, 2 * ranks_per_pod
        self.service, self.job = yaml.safe_load_all((EXAMPLES / "job.yaml").read_text().replace("lm", name))
        pod = self.job["spec"]["template"]["spec"] = with_this_python(self.job["spec"]["template"]["spec"])
        self.container = pod["containers"][0]
        self.container["command"][-4:] = [f"--ranks-per-pod={ranks_per_pod}", "--", "python", *script(out)]
        if not resumes:
            self.container["command"].remove("--auto-resume")
        self.container["resources"] = {"limits": GPUS}
        self.container["volumeMounts"].append({"name": "out", "mountPath": str(out)})
        pod["volumes"].append({"name": "out", "hostPath": {"path": str(out)}})

    def __enter__(self) -> "Training":
        self.cluster.apply(self.service, self.job)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for pod in self.pods() if failure else []:
            name = pod["metadata"]["name"]
            print(name, pod["status"], self.cluster.run("kubectl", "logs", "--tail=40", name).stdout)
        self.cluster.kubectl("delete", "job", self.name, "--cascade=foreground")

    def pods(self, index: int | None = None) -> list[dict[str, Any]]:
        wanted = f"job-name={self.name}"
        wanted += "" if index is None else f",batch.kubernetes.io/job-completion-index={index}"
        return self.cluster.call("GET", f"/api/v1/namespaces/default/pods?labelSelector={wanted}")["items"]

    def place(self, index: int) -> tuple[str, str]:
        """The name and the node of an index's pod."""
        (pod,) = self.pods(index)
        return pod["metadata"]["name"], pod["spec"]["nodeName"]

    def outcome(self) -> str:
        """Complete, Failed, or "" while the Job runs."""
        job = self.cluster.call("GET", f"/apis/batch/v1/namespaces/default/jobs/{self.name}")
        return "".join(
            {found["type"] for found in job["status"].get("conditions", [])} & {"Complete", "Failed"}
        )

    def trains(self, steps: int = 10) -> None:
        """Wait for that many more steps."""
        goal = len(losses(self.out, 0)) + steps
        wait_for("the job trains", lambda: len(losses(self.out, 0)) >= goal or self.outcome())
        assert not self.outcome()

    def stop(self) -> None:
        """Name a last step that is about five seconds away, so that all ranks read it in time."""
        lines = [json.loads(line) for line in (self.out / "rank-0.jsonl").read_text().split("\n")[:-1]]
        recent = sum(line[2] > lines[-1][2] - 5 for line in lines)
        (self.out / "stop").write_text(str(lines[-1][0] + recent + 10))

    def finish(self, lines_lost_max: int = 0, *, repeats: bool = False) -> None:
        """End training. The Job must complete, with each step once and the bits of an undisturbed run.

        A process that dies between a step's end and its log line loses that line, though not the step.
        `repeats`: the job may have gone back to a slot or a snapshot.
        """
        self.stop()
        assert wait_for("the Job ends", self.outcome) == "Complete"
        assert_as_undisturbed(self.out, self.ranks, self.cluster.enter, lines_lost_max, repeats=repeats)


def script(out: Path) -> list[str]:
    return [str(REPOSITORY / "tests/support/jobs/small_demo.py"), str(out), str(out / "stop")]


def losses(out: Path, rank: int) -> list[list[Any]]:
    """Step and loss of each complete line that any process of the rank has logged."""
    path = out / f"rank-{rank}.jsonl"
    return [json.loads(line)[:2] for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def assert_as_undisturbed(
    out: Path, ranks: int, enter: list[str], lines_lost_max: int, *, repeats: bool = False
) -> None:
    (plain := out / "undisturbed").mkdir()
    (plain / "stop").write_text((out / "stop").read_text())
    shared = {"WORLD_SIZE": str(ranks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
    shared |= {"OMP_NUM_THREADS": "1", "PATH": os.environ["PATH"]}
    argv = [*enter, sys.executable, *script(plain)]
    processes = [subprocess.Popen(argv, env={**shared, "RANK": str(rank)}) for rank in range(ranks)]
    assert [process.wait() for process in processes] == [0] * ranks
    for rank in range(ranks):
        found, expected = losses(out, rank), losses(plain, rank)
        if repeats:
            found = [list(line) for line in dict.fromkeys(map(tuple, found))]
        steps = {step for step, _ in found}
        assert found == [line for line in expected if line[0] in steps]
        assert len(expected) - len(found) <= lines_lost_max
        assert (out / f"digests-{rank}.json").read_text() == (plain / f"digests-{rank}.json").read_text()
