"""The manual's Job, unchanged and without an operator, through all that a cluster does to it."""

import os
import signal
import subprocess
from contextlib import ExitStack

import pytest

from gridctl.client.api import controller_pid
from gridctl.model.fleet import Job, Node, state_of
from gridctl.model.runs import Incident, Run
from support.fleets.swap_fleet import wait_for
from support.kubernetes.node_agents import in_state, node_agents, ready, spare_pod
from support.kubernetes.training import Training, losses

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(1500)]

POLICY = 'auto = "unattended"\n[caps]\nnode_day = 9\nrack_hour = 9\njob_hour = 9\n'


def is_protected(client, job):
    ready(client, job)
    wait_for(
        "checkpoints", lambda: all(rank.protection.saving for rank in in_state(client, "training").ranks)
    )
    job.trains(3)


def nodes(client):
    return [rank.node for rank in in_state(client, "training").ranks]


def is_quiet(client):
    return all(run.ended_unix_s for run in client.view("runs", Run))


@pytest.mark.rotating
def test_a_job_is_swapped_suspended_preempted_and_loses_a_node(cluster, memory, tmp_path):
    def suspend(wanted):
        cluster.kubectl("patch", "job", job.name, "-p", f'{{"spec": {{"suspend": {wanted}}}}}')

    with (
        node_agents(cluster, memory, POLICY) as client,
        Training(cluster, tmp_path, "life", resumes=True) as job,
    ):
        is_protected(client, job)
        first, spare = job.place(0)[1], job.place(2)[1]
        cluster.kubectl("delete", "pod", job.place(1)[0])
        assert nodes(client) == [first, spare]
        wait_for("the swap has ended", lambda: is_quiet(client))

        suspend("true")
        wait_for("its pods are gone", lambda: not job.pods())
        suspend("false")
        is_protected(client, job)

        # Notice for more nodes than there are spares.
        sessions = {rank.session for rank in in_state(client, "training").ranks}
        cluster.kubectl("taint", "nodes", "--all", "gridctl/preempted:PreferNoSchedule")
        wait_for("it stops", lambda: not any(j.state == "training" for j in client.view("jobs", Job)))
        cluster.kubectl("taint", "nodes", "--all", "gridctl/preempted-")
        is_protected(client, job)
        assert sessions.isdisjoint(rank.session for rank in in_state(client, "training").ranks)
        assert [step for step, _ in losses(tmp_path, 0)] == list(range(len(losses(tmp_path, 0))))
        assert {incident.kind for incident in client.view("incidents", Incident)} <= {"node_drained"}

        lost = nodes(client)[1]
        cluster.link(lost, up=False)
        try:
            wait_for("it is recovered", lambda: lost not in nodes(client))
            job.trains()
        finally:
            cluster.link(lost, up=True)
        job.finish(lines_lost_max=1, repeats=True)


@pytest.mark.rotating
@pytest.mark.parametrize("fault", ["drain", "kill", "kill-unseen"])
def test_a_job_that_is_deleted_while_it_moves_leaves_nothing_behind(cluster, memory, tmp_path, fault):
    def is_moving():
        runs = [run for run in client.view("runs", Run) if run.targets and not run.gives_way]
        return any(step.name == "specialise" and step.started_unix_s for run in runs for step in run.steps)

    with node_agents(cluster, memory, POLICY) as client:
        with ExitStack() as paused, Training(cluster, tmp_path, f"gone-{fault}", resumes=True) as job:
            is_protected(client, job)
            wait_for("no run is under way", lambda: is_quiet(client) and spare_pod(client, job, 2))
            rank = in_state(client, "training").ranks[1]
            if fault == "drain":
                cluster.kubectl("cordon", rank.node)
            else:
                subprocess.run([*cluster.on(rank.node), "kill", "-9", str(rank.pid)], check=True)
            wait_for("a spare warms up", is_moving)
            if fault == "kill-unseen":  # all ranks exit before the controller can see the deletion
                controller = int(controller_pid(client.home))
                os.kill(controller, signal.SIGSTOP)
                paused.callback(os.kill, controller, signal.SIGCONT)
        try:
            wait_for(
                "nothing is left", lambda: is_quiet(client) and not client.view("open-incidents", Incident)
            )
        finally:
            print(client.view("runs", Run), client.view("incidents", Incident))
        assert set(map(state_of, client.view("nodes", Node))) == {"ready"}
        cluster.kubectl("uncordon", rank.node)
        wait_for("no taint is left", cluster.all_ready)
