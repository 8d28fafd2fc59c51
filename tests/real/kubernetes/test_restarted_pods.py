"""A script that does not know gridctl is restarted in the pods of an Indexed Job, on real kubelets."""

import json

import pytest

from gridctl.client.queries import fetch_digest
from gridctl.demo.night.fleet import POLICY
from gridctl.model.fleet import Node
from support.fleets.resized import ResizedTraining
from support.fleets.swap_fleet import wait_for
from support.kubernetes.node_agents import in_state, node_agents
from support.kubernetes.training import Training, losses, script

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]


@pytest.mark.rotating
def test_a_crash_a_drain_and_a_node_that_is_cut_off_need_nobody(cluster, memory, tmp_path):
    def nodes():
        return [rank.node for rank in in_state(client, "training").ranks]

    def recovered(count):
        wait_for(
            "a recovery", lambda: [f.outcome for f in fetch_digest(client).faults] == ["recovered"] * count
        )
        job.trains(30)

    job = Training(cluster, tmp_path, "plain")
    job.container["command"][-5:] = ["--max-restarts=9", "--", "python", "-m", "gridctl.demo.train_plain"]
    job.container["command"] += script(tmp_path)[1:]
    job.container["env"].append({"name": "GRIDCTL_DEMO_STEP_S", "value": "0.1"})
    with node_agents(cluster, memory, POLICY) as client, job:
        job.trains(30)
        first, second, spare = (job.place(index)[1] for index in range(3))
        pid = json.loads((tmp_path / "rank-1.jsonl").read_text().split("\n")[-2])[3]
        cluster.kubectl("exec", job.place(1)[0], "--", "kill", "-9", str(pid))
        recovered(1)
        assert nodes() == [first, second]

        cluster.kubectl("cordon", second)
        wait_for("the drain is served", lambda: nodes() == [first, spare])
        job.trains(30)
        cluster.kubectl("uncordon", second)
        wait_for(
            "it is back", lambda: all(n.status and not n.status.cordoned for n in client.view("nodes", Node))
        )

        cluster.link(first, up=False)
        try:
            wait_for("rank 0 is replaced", lambda: nodes() == [second, spare])
            job.trains(30)
        finally:
            cluster.link(first, up=True)
        job.stop()
        assert wait_for("the Job ends", job.outcome) == "Complete"
        for rank in range(2):
            rows = losses(tmp_path, rank)
            assert len(set(map(tuple, rows))) == len(dict(rows)), "a step redone differs"


@pytest.mark.rotating
def test_a_job_with_a_range_begins_without_the_pod_that_has_no_node_and_grows(cluster, memory, tmp_path):
    training = ResizedTraining(tmp_path, "plain")
    job = Training(cluster, tmp_path, "elastic")
    job.container["command"] = ["gridagent", "pod", "--pods=3", "--ranks-per-pod=1", "--max-restarts=9"]
    job.container["command"] += ["--nnodes=2:3", "--", *training.command]
    job.container["workingDir"] = str(tmp_path)
    job.container["env"].append({"name": "GRIDCTL_DEMO_STEP_S", "value": "0.1"})
    last = list(cluster.nodes)[-1]
    with node_agents(cluster, memory, POLICY):
        cluster.kubectl("taint", "node", last, "kept=free:NoSchedule")
        with job:
            try:
                training.trains_on(2)
            finally:
                cluster.kubectl("taint", "node", last, "kept-")
            training.trains_on(3)
            training.stop_soon()
            assert wait_for("the Job ends", job.outcome) == "Complete"
    assert list(dict.fromkeys(row["ranks"] for row in training.rows())) == [2, 3]
