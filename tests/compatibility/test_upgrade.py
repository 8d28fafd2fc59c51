"""A job that trains under an earlier release lives through the upgrade of its agents and its controller."""

from random import Random

import pytest

from compatibility.releases import RELEASES, unpack_code
from gridctl.client.queries import fetch_digest
from gridctl.demo import in_temporary_folder
from gridctl.demo.night import faults
from gridctl.demo.night.fleet import JOB, NODES, NightFleet
from gridctl.model.fleet import Node
from support.marks import in_full


class UpgradedFleet(NightFleet):
    """Its job and its spares keep their environment, as `systemd.md` advises for nodes that train."""

    def upgrade(self) -> None:
        del self.environ["PYTHONPATH"]
        self.kill_controller()
        for node in self.nodes:
            agent = self._children.pop(f"agent {node}")
            agent.terminate()
            agent.wait()
            self._start_agent(node)
        self.revive_controller()
        self.until(self._has_heard_all, "the new agents")

    def has_snapshots(self) -> bool:
        costs = [rank.protection.costs for rank in self.job().ranks]
        return bool(costs) and all(one and one.copy_s for one in costs)

    def _has_heard_all(self) -> bool:
        nodes = self.client.view("nodes", Node)
        return all(node.reachable and node.status and node.status.complete for node in nodes)


@pytest.mark.parametrize(("script", "is_live"), [("ddp", True), *in_full(("plain", False))])
def test_the_job_trains_on_and_its_ranks_are_still_recovered(script, is_live, tmp_path) -> None:
    release = unpack_code(RELEASES[-1], tmp_path / "release")
    with in_temporary_folder(lambda root: UpgradedFleet(root, script, nodes=NODES[:3])) as fleet:
        fleet.environ["PYTHONPATH"] = f"{release}:{release / 'agent'}"
        fleet.start(spare_nodes=())
        fleet.launch()
        pids = [fleet.pid_of(rank) for rank in range(3)]
        assert any(release.glob("agent/gridagent/launcher/runner/__pycache__/*")), "today's code has run"

        fleet.upgrade()
        assert [fleet.pid_of(rank) for rank in range(3)] == pids
        assert fetch_digest(fleet.client).faults == []

        if is_live:  # the new controller has yet to turn its snapshots on
            fleet.until(fleet.has_snapshots, "a snapshot of each rank", faults.RECOVERY_S)
        faults.suffer(fleet, "crash", Random(1))
        fleet.until(lambda: fetch_digest(fleet.client).faults[0].outcome == "recovered", "the recovery")
        (fault,) = fetch_digest(fleet.client).faults
        assert (fault.rung != "restart") == is_live
        steps = fleet.finish(JOB)
        assert fleet.exit_statuses() == [0, 0, 0]
        assert fleet.differences(steps) == []
