"""A maintenance window under a live Job, on real kubelets."""

import tempfile
from pathlib import Path

import pytest

from gridctl.client import routes
from gridctl.client.api import Client
from gridctl.model.maintenance import Maintenance, MaintenanceRequest, Terms
from gridctl.model.plans import Gate
from support.fleets.swap_fleet import wait_for
from support.kubernetes.cluster import Cluster
from support.kubernetes.node_agents import YES, node_agents, ready, spare_pod
from support.kubernetes.training import Training
from support.services.schedulers import is_held

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1200)]


def maintain(client: Client, verb: str, **request: object) -> Maintenance:
    return client.request(routes.MAINTAIN, MaintenanceRequest(**request), verb=verb)


def reaches(client: Client, name: str, node: str, phase: str) -> None:
    seen = set()

    def poll() -> bool:
        (entry,) = [entry for entry in maintain(client, "show", id=name).entries if entry.node == node]
        if (line := f"{node} {entry.phase}: {entry.why}") not in seen:
            seen.add(line)
            print(line)
        assert entry.phase not in ("left", "quarantined"), line
        return entry.phase == phase

    wait_for(f"{node} is {phase}", poll)


@pytest.mark.rotating
def test_each_node_is_empty_for_its_work_and_then_hosts_the_spare(cluster: Cluster, tmp_path: Path) -> None:
    with (
        tempfile.TemporaryDirectory(dir="/dev/shm") as memory,
        node_agents(cluster, Path(memory)) as client,
        Training(cluster, tmp_path, "window") as job,
    ):
        ready(client, job)
        nodes = [job.place(index)[1] for index in (2, 1)]  # the spare's node goes first
        terms = Terms(nodes=",".join(nodes), window="now+2h", work="repair", soak_s=0, checkpoint_age_s=0)
        plan = maintain(client, "plan", terms=terms, gate=Gate(**YES))
        assert [entry.node for entry in plan.entries if not entry.blocked] == nodes, plan
        maintain(client, "apply", id=plan.id, gate=Gate(digest=plan.digest, **YES))
        for node in nodes:
            reaches(client, plan.id, node, "working")
            assert is_held(cluster.call("GET", f"/api/v1/nodes/{node}"))
            assert all(
                p["status"]["phase"] == "Failed" for p in job.pods() if p["spec"].get("nodeName") == node
            )
            job.trains()
            maintain(client, "done", id=plan.id, node=node, gate=Gate(**YES))
            reaches(client, plan.id, node, "renewed")
        assert spare_pod(client, job, 1) == node
        job.finish()
