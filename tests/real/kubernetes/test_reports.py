"""A controller with real agents lists the cluster, reads its labels, and reports findings to it."""

import json
import time

import pytest

from gridctl.cli.exits import Exit
from gridctl.client import routes
from gridctl.errors import ConfigError, Refused
from gridctl.model.cluster.topology import Place
from gridctl.model.fleet import Node
from support.fleets.command_line import gridctl
from support.fleets.console_person import sit
from support.fleets.controllers import controllers
from support.fleets.swap_fleet import swap_fleet, wait_for
from support.kubernetes.stage import stage as stage
from support.services.postgres import postgres

LABELS = {"gridctl/rack": "r7", "fabric.topograph.run/tier-0": "leaf-2", "nvidia.com/gpu.clique": "c.1"}


class Site:
    """One node whose kernel log is watched, and one without a source."""

    def __init__(self, stage, fleet):
        self.stage, self.fleet, self.log = stage, fleet, fleet.root / "kern.log"
        self.watched, self.blind = stage.node(LABELS), stage.node(LABELS)
        self.log.touch()
        fleet.agent(self.watched, f'sources = ["log:{self.log}?as=kmsg"]').start()
        fleet.agent(self.blind, 'gpus = 1\nrack = "own"').start()

    def configure(self, *without, head=""):
        access = f'kubeconfig = "{self.stage.account(*without)}"\nnamespaces = ["{self.stage.namespace}"]'
        self.fleet.write_fleet_file(f"{head}\n[kubernetes]\n{access}\ntimeout_s = 30\n")

    def conditions(self, name):
        found = self.stage.api.call("GET", f"/api/v1/nodes/{name}")["status"]["conditions"]
        return {condition["type"]: condition for condition in found}

    def faulty(self, name, status, *, unlike=None):
        def poll():
            found = self.conditions(name).get("GridctlFaulty")
            return found and found["status"] == status and found != unlike and found

        return wait_for(f"GridctlFaulty of {name} is {status}", poll)

    def warnings(self):
        path = f"/api/v1/events?fieldSelector=involvedObject.name={self.watched},reason=GridctlFaulty"
        return [event["message"] for event in self.stage.api.call("GET", path)["items"]]

    def lose_a_gpu(self):
        self.faulty(self.watched, "False")
        self.log.write_text("NVRM: Xid (PCI:0000:2a:00): 79, GPU has fallen off the bus.\n")
        return self.faulty(self.watched, "True")

    def check_reported_once(self, replace_controller):
        first = self.lose_a_gpu()
        [warning] = wait_for("the event", self.warnings)
        assert "79" in warning
        # Heartbeats are in whole seconds, and the next one must differ.
        wait_for("a new second", lambda: time.strftime("%FT%TZ", time.gmtime()) > first["lastHeartbeatTime"])
        replace_controller()
        again = self.faulty(self.watched, "True", unlike=first)
        assert again | {"lastHeartbeatTime": ""} == first | {"lastHeartbeatTime": ""}
        assert self.warnings() == [warning]


@pytest.fixture
def site(stage):
    with swap_fleet() as fleet:
        yield Site(stage, fleet)
        print(fleet.logs())


def test_the_cluster_is_listed_and_findings_are_reported_once(site, stage):
    stranger = stage.node()
    stage.pod("lm-0", site.watched, ownerReferences=[stage.job("lm")])
    site.configure()
    client = site.fleet.controller()
    rows = {row.node.name: (row.enrolled, row.jobs) for row in client.request(routes.KUBE_NODES)}
    assert (rows[site.watched], rows[stranger]) == ((True, [f"{stage.namespace}/lm"]), (False, []))
    assert [(row.job.name, row.nodes) for row in client.request(routes.KUBE_JOBS)] == [("lm", [site.watched])]
    assert [state for state, _ in client.request(routes.KUBE_CHECKS)] == ["ok"]
    places = [("r7", "leaf-2", "c.1"), ("own", "leaf-2", "c.1")]
    wait_for(
        "labels",
        lambda: [(p.rack, p.switch, p.nvlink_domain) for p in client.view("places", Place)] == places,
    )
    assert site.faulty(site.blind, "Unknown")["reason"] == "Unmonitored"

    site.check_reported_once(site.fleet.kill_controller)
    assert set(site.conditions(site.watched)) == {"Ready", "GridctlFaulty", "GridctlSuspect"}
    assert set(site.conditions(stranger)) == {"Ready"}


def test_the_command_line_and_the_console_show_cordons_and_jobs(site, stage):
    stage.pod("lm-0", site.watched, ownerReferences=[stage.job("lm")])
    stage.api.kubectl("cordon", site.blind)
    site.configure()
    site.fleet.controller()
    cordoned = gridctl(site.fleet.root, "kube", "nodes", "--where", "owner~=kubectl").stdout
    assert site.blind in cordoned
    assert site.watched not in cordoned
    assert site.watched in gridctl(site.fleet.root, "kube", "jobs").stdout

    async def play(person):
        for view, text in (("kube", "+cordoned"), ("kubejobs", "/lm")):
            person.app.command(view)
            await person.sees(view, lambda text=text: text in person.app.export_screenshot())

    sit(site.fleet, play)


@pytest.mark.rotating
def test_a_new_leader_repeats_nothing(site):
    site.configure()
    with postgres() as server, controllers(server, site.fleet.home, timeout_s=10.0) as trio:
        assert site.watched in [
            row.node.name for row in trio.standby().ask(lambda c: c.request(routes.KUBE_NODES))
        ]
        site.check_reported_once(lambda: trio.leader().strike("killed"))


@pytest.mark.rotating
def test_a_node_that_falls_silent_or_leaves_the_fleet_is_unknown(site):
    site.configure()
    site.fleet.controller()
    site.faulty(site.watched, "False")
    site.fleet.agents.pop(site.watched).end()
    site.faulty(site.watched, "Unknown")
    site.configure()
    wait_for("it has left", lambda: "no longer enrolled" in site.faulty(site.watched, "Unknown")["message"])


@pytest.mark.rotating
def test_a_read_only_controller_writes_nothing(site):
    site.configure(head="read_only = true")
    client = site.fleet.controller()
    assert client.request(routes.KUBE_NODES)
    wait_for("it is judged", lambda: client.view("judged-nodes", Node)[0].verdict == "healthy")
    site.fleet.agents[site.watched].end()
    wait_for("ticks have passed", lambda: client.view("judged-nodes", Node)[0].verdict == "blind")
    assert set(site.conditions(site.watched)) == set(site.conditions(site.blind)) == {"Ready"}


@pytest.mark.rotating
def test_doctor_names_missing_permissions_and_the_rest_keeps_working(site):
    site.fleet.write_fleet_file()
    client = site.fleet.controller()
    with pytest.raises(ConfigError, match=r"add \[kubernetes\]"):
        client.request(routes.KUBE_NODES)
    site.configure("create events", "list jobs")
    with pytest.raises(Refused, match=r"permission to list jobs\.batch"):
        client.request(routes.KUBE_JOBS)
    checks = json.loads(gridctl(site.fleet.root, "doctor", "-o", "json", expect=Exit.NOT_VERIFIED).stdout)
    events, jobs = (c["text"] for c in checks if (c["what"], c["state"]) == ("kubernetes", "fail"))
    assert "create events in namespace default" in events
    assert "list jobs.batch" in jobs
    site.lose_a_gpu()
    site.configure()
    assert len(wait_for("the event is sent late", site.warnings)) == 1
