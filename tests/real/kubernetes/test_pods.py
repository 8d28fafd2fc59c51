"""Ranks move between the pods of an Indexed Job, on real kubelets. The agents run on the nodes themselves."""

import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridagent.home import DEFAULT_HOME
from gridagent.wire import Cadence
from gridctl.client.api import Client, is_listening
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Spare
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runs import Run
from support.fleets.agents import Agent
from support.fleets.swap_fleet import ended, swap_fleet, wait_for
from support.kubernetes.cluster import Cluster
from support.kubernetes.training import Training, losses

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]
YES = {"who": "ann", "reason": "a test", "yes": True}


@pytest.fixture
def memory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield Path(folder)


@pytest.fixture
def client(cluster: Cluster, memory: Path) -> Iterator[Client]:
    with swap_fleet() as fleet:
        for name, address in cluster.nodes.items():
            cluster.kubectl("uncordon", name)
            config = f'serial = "{name}"\nsources = []\nsnapshot_memory = "{memory / name}"\n'
            agent = fleet.agents[name] = Agent(fleet, name, address, config)
            (memory / name).mkdir()
            (agent.home / "pods").mkdir()
            subprocess.run([*cluster.on(name), "ln", "-sfT", agent.home, DEFAULT_HOME], check=True)
            agent.within = [*cluster.on(name), "setpriv", "--pdeathsig", "KILL"]
            cluster.inside(agent.start, "--home", DEFAULT_HOME)
        fleet.write_fleet_file(f'[kubernetes]\nkubeconfig = "{cluster.kubeconfig}"\n')
        with fleet.home.log.open("ab") as log:
            argv = [*cluster.enter, sys.executable, "-m", "gridctl", "watch"]
            environment = {"PATH": os.environ["PATH"], "GRIDCTL_HOME": str(fleet.home.state)}
            fleet.processes.append(subprocess.Popen(argv, env=environment, stdout=log, stderr=log))
        try:
            wait_for("the controller serves", lambda: is_listening(fleet.home))
            wait_for("the nodes are ready", cluster.all_ready)
            yield fleet.controller()
        finally:
            print(fleet.logs())
            for agent in fleet.agents.values():  # the fleet cannot reach them from outside the cluster
                agent.end()


def spare_pod(client: Client, job: Training, index: int) -> str:
    """Wait until the index's pod has parked all its spares; return its node."""

    def poll() -> str:
        uids = {pod["metadata"]["uid"] for pod in job.pods(index)}
        found = [s for s in client.view("spares", Spare) if s.state == "parked" and s.seat.pod.uid in uids]
        return found[0].node if len(found) == job.ranks // 2 else ""

    return wait_for(f"pod {index} is a spare", poll)


def ready(client: Client, job: Training) -> None:
    job.trains()
    spare_pod(client, job, 2)
    in_state(client, "training")


def in_state(client: Client, state: str) -> Job:
    return wait_for(state, lambda: next((j for j in client.view("jobs", Job) if j.state == state), None))


def apply(client: Client, plan: Plan) -> Run:
    run = ended(client, client.apply(plan.id, Gate(digest=plan.digest, **YES)).id)
    assert run.state == "done", run.text
    return run


def plan_when_possible(client: Client, request: Request) -> Plan:
    def poll() -> Plan | None:
        try:
            return client.plan(request)
        except Refused as error:
            print(error)
            return None

    return wait_for(f"{request.runbook} can be planned", poll)


def test_the_ranks_of_index_0_move_and_the_job_completes_without_their_node(cluster, client, tmp_path):
    with Training(cluster, tmp_path, "move", ranks_per_pod=2) as job:
        ready(client, job)
        (pod, node), others = job.place(0), [job.place(1), job.place(2)]
        visible = cluster.kubectl("exec", pod, "--", "find", DEFAULT_HOME)
        assert "agent.sock" in visible
        assert not re.search(r"trust|\.key|\.pem", visible)
        plan = client.plan(Request(node=node))
        assert [move.rank for move in plan.moves] == [0, 1]
        assert not [note for note in plan.notes if "Job" in note]
        assert apply(client, plan).identity == "yes"
        cluster.kubectl("drain", node)
        wait_for("its successor has no node", lambda: [p["status"]["phase"] for p in job.pods(0)] == ["Pending"])
        job.trains()
        assert [job.place(1), job.place(2)] == others
        job.finish()


def test_a_deleted_pod_is_recovered_and_its_successor_is_the_next_spare(cluster, client, memory, tmp_path):
    with Training(cluster, tmp_path, "deleted") as job:
        ready(client, job)
        apply(client, client.plan(Request(runbook="replicate", job=job.name, cadence=Cadence(memory_steps=50))))
        wait_for("a snapshot has left its pod", lambda: any(memory.rglob("0-*.snapshot")))
        cluster.kubectl("delete", "pod", job.place(0)[0])
        in_state(client, "standing")
        recovery = Request(runbook="recover-rank", job=job.name, to=job.place(2)[1])
        apply(client, plan_when_possible(client, recovery))
        job.trains()
        to = spare_pod(client, job, 0)
        assert "starts its ranks" not in cluster.kubectl("logs", job.place(0)[0])
        apply(client, client.plan(Request(node=job.place(1)[1], to=to)))
        job.finish(lines_lost_max=1)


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
        job.finish(lines_lost_max=1)


def test_a_refused_swap_names_a_fix_that_works(cluster, client, tmp_path):
    job = Training(cluster, tmp_path, "strict")
    del job.job["spec"]["podFailurePolicy"]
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
        (tmp_path / "stop").write_text(str(len(losses(tmp_path, 0)) + 50))
        assert wait_for("the Job ends", job.outcome) == "Failed"
        assert (tmp_path / "digests-0.json").exists()
