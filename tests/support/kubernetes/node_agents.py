"""Agents on the cluster's nodes themselves and a controller beside it: quicker than building the image."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gridagent.common.home import DEFAULT_HOME
from gridctl.client.api import Client, is_listening
from gridctl.errors import Refused
from gridctl.model.fleet import Job, Spare
from gridctl.model.plans import Gate, Plan, Request
from gridctl.model.runs import Run
from support.fleets.agents import Agent
from support.fleets.swap_fleet import ended, swap_fleet, wait_for
from support.kubernetes.cluster import Cluster
from support.kubernetes.training import Training

YES = {"who": "ann", "reason": "a test", "yes": True}


@contextmanager
def node_agents(cluster: Cluster, memory: Path, policy: str = "") -> Iterator[Client]:
    """`memory` is an empty folder for snapshots."""
    with swap_fleet() as fleet:
        for name, address in cluster.nodes.items():
            cluster.kubectl("uncordon", name)
            cluster.kubectl("patch", "node", name, "-p", '{"spec": {"taints": null}}')  # an earlier fleet's
            config = f'serial = "{name}"\nsources = []\nsnapshot_memory = "{memory / name}"\n'
            agent = fleet.agents[name] = Agent(fleet, name, address, config)
            (memory / name).mkdir()
            (agent.home / "pods").mkdir()
            subprocess.run([*cluster.on(name), "ln", "-sfT", agent.home, DEFAULT_HOME], check=True)
            agent.within = [*cluster.on(name), "setpriv", "--pdeathsig", "KILL"]
            cluster.inside(agent.start, "--home", DEFAULT_HOME)
        fleet.write_fleet_file(f'[kubernetes]\nkubeconfig = "{cluster.kubeconfig}"\n')
        if policy:
            fleet.home.policy_file.write_text(policy)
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
