"""Ranks move between the pods of an Indexed Job, on real kubelets. The agents run on the nodes themselves."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.common.home import DEFAULT_HOME
from gridagent.wire import Cadence
from gridctl.client.api import Client
from gridctl.errors import Refused
from gridctl.model.plans import Request
from support.fleets.command_line import gridctl
from support.fleets.followed_logs import followed_logs
from support.fleets.swap_fleet import wait_for
from support.kubernetes.cluster import Cluster
from support.kubernetes.node_agents import apply, in_state, node_agents, plan_when_possible, ready, spare_pod
from support.kubernetes.training import Training

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]


@pytest.fixture
def client(cluster: Cluster, memory: Path) -> Iterator[Client]:
    with node_agents(cluster, memory) as found:
        yield found


@pytest.mark.rotating
def test_the_ranks_of_index_0_move_and_the_job_completes_without_their_node(cluster, client, tmp_path):
    with Training(cluster, tmp_path, "move", ranks_per_pod=2) as job:
        ready(client, job)
        (pod, node), others = job.place(0), [job.place(1), job.place(2)]
        visible = cluster.kubectl("exec", pod, "--", "find", DEFAULT_HOME, "/dev/shm")
        assert "agent.sock" in visible
        assert not re.search(r"trust|\.key|\.pem|/jobs|/dev/shm/(job-|tmp)", visible)
        plan = client.plan(Request(node=node))
        assert [move.rank for move in plan.moves] == [0, 1]
        assert not [note for note in plan.notes if "Job" in note]
        assert apply(client, plan).identity == "yes"
        cluster.kubectl("drain", node)
        wait_for(
            "its successor has no node", lambda: [p["status"]["phase"] for p in job.pods(0)] == ["Pending"]
        )
        job.trains()
        assert [job.place(1), job.place(2)] == others
        job.finish()


@pytest.mark.rotating
def test_a_deleted_pod_is_recovered_and_its_successor_is_the_next_spare(cluster, client, memory, tmp_path):
    with Training(cluster, tmp_path, "deleted") as job:
        ready(client, job)
        apply(
            client, client.plan(Request(runbook="replicate", job=job.name, cadence=Cadence(memory_steps=10)))
        )
        wait_for("a snapshot has left its pod", lambda: any(memory.rglob("0-*.snapshot")))
        (pod, node), spare = job.place(0), job.place(2)[1]
        cluster.kubectl("delete", "pod", pod)
        in_state(client, "standing")
        recovery = Request(runbook="recover-rank", job=job.name, to=spare)
        apply(client, plan_when_possible(client, recovery))
        job.trains()
        to = spare_pod(client, job, 0)
        assert "starts its ranks" not in cluster.kubectl("logs", job.place(0)[0])
        with followed_logs(client.home.state, job.name, 1) as read:
            apply(client, client.plan(Request(node=(left := job.place(1)[1]), to=to)))
            wait_for("the move is followed", lambda: f"--- rank 1 moved from {left} to {to}: " in read())
            job.finish(repeats=True)
        output = gridctl(client.home.state, "logs", job.name).stdout
        assert re.match(
            rf"--- rank 0 started on {node} ---\n.*^builds its model in pod {pod}$"
            rf".*^--- rank 0 moved from {node} to {spare}\b.*has taken over rank 0",
            output,
            re.DOTALL | re.MULTILINE,
        ), output


@pytest.mark.rotating
def test_a_container_that_runs_on_a_node_that_is_cut_off_is_fenced(cluster, client, tmp_path):
    with Training(cluster, tmp_path, "cut") as job:
        ready(client, job)
        pod, node = job.place(1)
        exists = [*cluster.on(node), "test", "-e", f"/proc/{in_state(client, 'training').ranks[1].pid}"]
        cluster.link(node, up=False)
        try:
            apply(client, plan_when_possible(client, Request(runbook="fence", node=node, job=job.name)))
            recovery = Request(runbook="recover-node", node=node, assume_dead=True)
            apply(client, plan_when_possible(client, recovery))
            job.trains()
            assert subprocess.run(exists).returncode == 0
        finally:
            cluster.link(node, up=True)
        wait_for("the old process is killed", lambda: subprocess.run(exists).returncode)
        assert "fences its process of rank 1" in cluster.kubectl("logs", pod)
        spare_pod(client, job, 1)
        assert [rank.node for rank in in_state(client, "training").ranks] == [job.place(i)[1] for i in (0, 2)]
        job.finish(repeats=True)


@pytest.mark.rotating
def test_a_refused_swap_names_a_fix_that_works(cluster, client, tmp_path):
    job = Training(cluster, tmp_path, "strict")
    del job.job["spec"]["podFailurePolicy"]
    job.job["spec"]["backoffLimit"] = 0
    with job:
        ready(client, job)
        node = job.place(1)[1]
        with pytest.raises(Refused, match="would fail Job default/strict: its backoffLimit is 0") as refusal:
            client.plan(Request(node=node))
        cluster.kubectl(*shlex.split(re.findall("`kubectl (.*?)`", refusal.value.text)[0]))
        apply(client, client.plan(Request(node=node)))
        cluster.kubectl("drain", node)
        wait_for("the Job has replaced the pod", lambda: job.pods(1))
        job.trains()
        # Only the moved rank fails, and only after its last step: it cannot write its digests.
        (tmp_path / "digests-1.json").mkdir()
        job.stop()
        assert wait_for("the Job ends", job.outcome) == "Failed"
        assert (tmp_path / "digests-0.json").exists()
