"""The node test on real agents: for a person, for spares, after repeated failures, and before a start."""

import asyncio
import json
import sys

import msgspec
import pytest

from gridagent.common.home import AgentConfig
from gridagent.node.ops.node_test import NodeTest
from gridagent.wire import OpRequest, plain
from gridagent.wire.node_test import End, Listen, NodeReport, Run
from gridagent.wire.runner import Rendezvous
from gridctl.demo.night.fleet import JOB, POLICY
from support.fleets.agents import wait_for
from support.fleets.gpu_fleet import find_gpus
from support.fleets.one_line import COUNTER, Training, workstation
from support.fleets.restarting import RestartFleet, restart_fleet

AGREED = ("--yes", "--reason=a test")
#: It fails on the nodes for which the fleet's folder has a file.
CHECK = ["sh", "-c", 'test ! -e "$GRIDAGENT_HOME.broken" || { echo "the fan is dead"; exit 3; }']


@pytest.fixture(autouse=True)
def built_in_test(monkeypatch):
    monkeypatch.setenv("GRIDAGENT_NODE_TEST", "1")


class CheckedFleet(RestartFleet):
    """`variables` are for single nodes' agents."""

    variables = {}
    broken = ()

    def write_nodes(self, settings):
        super().write_nodes({name: {**keys, "check": CHECK} for name, keys in settings.items()})
        for name in self.broken:
            (self.root / f"{name}.broken").touch()

    def _start_agent(self, node, options=()):
        words = [sys.executable, "-m", "gridagent", "serve", "--home", str(self.root / node), *options]
        self._spawn(f"agent {node}", words, node, self.variables.get(node))

    def quarantined(self):
        return {case["node"]: case["reason"] for case in self.data("quarantine", "list")}


def fleet_of(policy=POLICY, spares=0, **attributes):
    return restart_fleet(policy, spares, kind=type("Fleet", (CheckedFleet,), attributes))


@pytest.mark.rotating
def test_a_person_tests_idle_nodes_and_the_one_without_a_network_is_quarantined():
    with fleet_of("", variables={"n2": {"GLOO_SOCKET_IFNAME": "unplugged0"}}) as fleet:
        done = fleet.cli("prove", "--node", "n[1-3]", *AGREED, "-o", "json")
        results = {one["node"]: one for one in json.loads(done.stdout)}
        assert [one["verdict"] for one in results.values()] == ["passed", "failed", "passed"], results
        assert results["n1"]["why"] == "a matrix product, collectives with n3, the site's check"
        assert (done.returncode, list(fleet.quarantined())) == (7, ["n2"])
        assert "its collectives with n" in fleet.cli("nodes", "n2").stdout
        assert "the fleet has no node n9" in fleet.cli("prove", "--node", "n9", *AGREED).stderr


@pytest.mark.filterwarnings("ignore:subprocess .* is still running")  # it may hang, so nobody waits for it
def test_a_node_stops_waiting_for_a_partner_that_a_job_has_taken():
    async def wait_in_vain():
        node = NodeTest(AgentConfig(node="n1", listen="127.0.0.1:0"), NoSessions())

        def ask(kind, order):
            return node.run(OpRequest(kind, "", 0, "", "test", kind, args=plain(order)))

        port = msgspec.convert(await ask("test.listen", Listen("t")), Rendezvous)
        waiting = asyncio.create_task(ask("test.run", Run("t", partner=port, hosts=True, wait_s=1200)))
        await ask("test.end", End("t"))
        return msgspec.convert(await waiting, NodeReport)

    assert asyncio.run(wait_in_vain()).gave_way


class NoSessions:
    spares = runners = list


@pytest.mark.rotating
@pytest.mark.parametrize(("fabric", "said"), [("corrupt", "a wrong sum"), ("silent", "its collectives with")])
def test_gpus_are_tested_one_process_each(request, fabric, said):
    gpus = find_gpus(request.config)
    gpus.need_simulation()
    variables = {
        f"n{at}": gpus.env | {"CUDA_VISIBLE_DEVICES": "0,1", "NODE_NAME": f"n{at}"} for at in (1, 2, 3)
    }
    variables["n3"]["SIM_FABRIC"] = fabric
    with fleet_of("", variables=variables) as fleet:
        # Each round of pairs imports torch once for each GPU, which takes minutes on two busy cores.
        done = fleet.cli("prove", "--node", "n[1-3]", *AGREED, "-o", "json", timeout_s=600)
        results = json.loads(done.stdout)
        assert [one["verdict"] for one in results] == ["passed", "passed", "failed"], results
        assert said in results[2]["why"]


@pytest.mark.rotating
def test_a_spare_that_fails_the_sites_check_is_not_used_until_it_has_passed():
    with fleet_of(spares=2, broken=["n4"]) as fleet:
        fleet.until(lambda: fleet.quarantined(), "the quarantine")
        assert "the site's check exited with status 3: the fan is dead" in fleet.quarantined()["n4"]
        assert "its test" in fleet.cli("quarantine", "return", "n4", "--soak=1s", *AGREED).stdout
        assert list(fleet.quarantined()) == ["n4"]
        (fleet.root / "n4.broken").unlink()
        fleet.do("quarantine", "return", "n4", "--soak=1s")
        assert "collectives with n5, the site's check" in fleet.notes()
        assert fleet.quarantined() == {}


@pytest.mark.rotating
@pytest.mark.parametrize("is_a_node", [True, False])
def test_repeated_failures_have_the_nodes_tested_before_the_script_is_blamed(is_a_node):
    with fleet_of(spares=1) as fleet:
        fleet.run_one_by_one("--max-restarts=9")
        fleet.until(fleet.parked, "the spare")
        if is_a_node:  # rank 0 fails because of what n3 does
            (fleet.root / "n3.broken").touch()
        on_n3 = f"{str(fleet.folder / 'on-n3')!r}"
        fleet.order("always-2", f"Path({on_n3}).write_text(str('n3' in os.environ['GRIDAGENT_SOCKET']))")
        is_due = f"step % 10 == 3 and Path({on_n3}).read_text() == 'True'" if is_a_node else "True"
        fleet.order("always-0", f"if {is_due}: raise ValueError('bad')")
        if is_a_node:
            fleet.until(lambda: fleet.node_of(fleet.pid_of(2)) == "n4", "the other node")
            fleet.trains_on()
            assert (fleet.nodes_of_ranks(), list(fleet.quarantined())) == (["n1", "n2", "n4"], ["n3"])
            return
        assert 0 not in fleet.ended()
        assert fleet.digest().waiting[0].title.startswith(f"the script of {JOB} fails")
        page = fleet.cli("incident", "show", fleet.digest().waiting[0].incident).stdout
        assert "its nodes have passed their test" in " ".join(page.split())


@pytest.mark.rotating
@pytest.mark.parametrize("bad", [["127.0.0.2"], [], ["127.0.0.1", "127.0.0.2", "127.0.0.3"]], ids=len)
def test_a_job_starts_on_the_nodes_that_pass(tmp_path, bad):
    with workstation(tmp_path / "project") as machine:
        training = Training(machine.folder, COUNTER, 2)
        launchers = []
        for rank in range(3):
            check = "echo no such GPU; false" if f"127.0.0.{rank + 1}" in bad else "true"
            launchers.append(
                machine.node(rank, "--nnodes=2", "--spares=1", "--test-nodes", f"--node-check={check}")
            )
        if len(bad) == 3:
            assert [launcher.status() for launcher in launchers] == [75, 75, 75]
            assert (training.step(), "no such GPU" in launchers[0].log) == (-1, True)
            return
        training.advances(10)
        assert training.pid(1) in launchers[2 if bad else 1].processes()
        assert len({row[3] for row in training.rows(1)}) == 1
        launchers[1].says("has failed its test: the site's check" if bad else "has passed its test")
        wait_for("only tickets are open", lambda: len(machine.data("incidents")) == len(bad))
