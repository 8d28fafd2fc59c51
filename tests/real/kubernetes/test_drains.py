"""Real evictions under a real job. The API server and its disruption controller run, but no kubelet."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml

from gridagent.common.journal import read
from gridctl.cli.exits import Exit
from gridctl.journal.incidents import describe_record
from gridctl.model.fleet import Node, state_of
from gridctl.model.health.findings import Finding
from gridctl.model.plans import Plan
from gridctl.model.runs import Incident, Run
from gridctl.ports.kubernetes.permissions import NEEDED
from support.fleets.agents import Agent
from support.fleets.command_line import data, gridctl
from support.fleets.swap_fleet import SwapFleet, ended, gate, kill_controller, parked, training, wait_for
from support.kubernetes.api_server import ApiServer
from support.programs import need

EXAMPLE = Path(__file__).parents[3] / "docs/examples/kubernetes/job.yaml"
INDEX = "batch.kubernetes.io/job-completion-index"
YES = ("--yes", "--reason", "a test")


class Site(SwapFleet):
    """Node dN has the pod of index N, named alike. The ranks are on d0 and d1, and spares on the others."""

    def __init__(self, api: ApiServer) -> None:
        super().__init__()
        self.api, self.namespace, self.uids = api, api.namespace(), {}
        self.pods = f"/api/v1/namespaces/{self.namespace}/pods"
        self.budgets = f"/apis/policy/v1/namespaces/{self.namespace}/poddisruptionbudgets"

    def begin(self, spares: int, policy: str = "", without: str = "") -> None:
        _, manifest = yaml.safe_load_all(EXAMPLE.read_text())
        manifest["spec"] |= {"completions": 2 + spares, "parallelism": 2 + spares}
        job = self.api.call("POST", f"/apis/batch/v1/namespaces/{self.namespace}/jobs", manifest)
        for index in range(2 + spares):
            self._add_node(job, index)
        needed = (p for p in NEEDED if p.resource != without)
        rules = [{"apiGroups": [p.group], "resources": [p.resource], "verbs": list(p.verbs)} for p in needed]
        self.table = f'[kubernetes]\nkubeconfig = "{self.api.kubeconfig_allowed(rules)}"\n'
        self.table += f'namespaces = ["{self.namespace}"]\n'
        self.write_fleet_file(self.table)
        self.home.policy_file.write_text(policy)
        self.train("d0", "d1")
        for index in range(spares):
            self.park(f"d{2 + index}")
        self.client = self.controller()
        training(self.client)
        if spares:
            parked(self.client, spares)

    def _add_node(self, job: dict[str, Any], index: int) -> None:
        name, template = f"d{index}", job["spec"]["template"]
        (log := self.root / f"{name}.kern").touch()
        self.nodes(name, config=f'sources = ["log:{log}?as=kmsg"]')
        labels = {"kubernetes.io/hostname": name}  # without any field, the server tracks no owners
        self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}})
        owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "lm", "uid": job["metadata"]["uid"]}
        metadata = {
            "name": name,
            "labels": template["metadata"]["labels"] | {INDEX: str(index)},
            "annotations": {INDEX: str(index)},
            "ownerReferences": [owner | {"controller": True}],
        }
        pod = {"metadata": metadata, "spec": template["spec"] | {"nodeName": name}}
        self.uids[name] = self.api.call("POST", self.pods, pod)["metadata"]["uid"]
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        self.api.call("PATCH", f"{self.pods}/{name}/status", {"status": status})

    def _start(self, agent: Agent, what: str, command: list[str], environment: dict[str, str]) -> None:
        pod = {"POD_NAMESPACE": self.namespace, "POD_NAME": agent.name, "POD_UID": self.uids[agent.name]}
        pod["GRIDAGENT_SLOT"] = "lm"  # as `gridagent pod` does, which needs the cluster's DNS
        super()._start(agent, what, command, environment | pod | {"JOB_COMPLETION_INDEX": agent.name[1:]})

    def evict(self, pod: str, query: str = "") -> str:
        """Return the API server's objection, or ""."""
        body = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        answer = self.api.request("POST", f"{self.pods}/{pod}/eviction{query}", body)
        assert answer.status_code in (201, 429), answer.text
        return "" if answer.is_success else answer.text

    def guards(self, *pods: str) -> None:
        """Wait until just these are refused. A budget that is not processed yet would refuse any."""

        def settled() -> bool:
            refused = {pod: why for pod in self.uids if (why := self.evict(pod, "?dryRun=All"))}
            return tuple(refused) == pods and all("healthy pods" in why for why in refused.values())

        wait_for(f"only {pods} are guarded", settled)

    def incidents(self, node: str) -> list[Incident]:
        return [
            i for i in self.client.view("incidents", Incident) if (i.kind, i.node) == ("node_drained", node)
        ]

    def says(self, node: str, text: str, number: int = 0) -> Incident:
        def found() -> list[Incident]:
            return [i for i in self.incidents(node)[number:] if any(text in m.what for m in i.timeline)]

        return wait_for(f"the incident of {node} says {text!r}", found)[0]

    def runs(self) -> list[tuple[str, str, str]]:
        return [(run.node, run.who, run.state) for run in self.client.view("runs", Run)]

    def cordoned(self) -> tuple[list[str], list[str]]:
        """In Kubernetes, and by the agents."""
        specs = {name: self.api.call("GET", f"/api/v1/nodes/{name}")["spec"] for name in self.uids}
        ours = [node.name for node in self.client.view("nodes", Node) if state_of(node) == "cordoned"]
        return [name for name, spec in specs.items() if spec.get("unschedulable")], ours

    def history(self) -> list[str]:
        return [row["state"] for row in data(self.root, "audit", "show", "--what", "drain-wait")]

    def close(self) -> None:
        for record in read(self.home.journal):  # pytest shows it of a test that has failed
            print(record.kind, describe_record(record))
        print(self.logs())
        super().close()
        self.api.request("DELETE", f"{self.pods}?gracePeriodSeconds=0")
        self.api.request("DELETE", self.budgets)
        self.api.request(
            "DELETE", f"/apis/batch/v1/namespaces/{self.namespace}/jobs?propagationPolicy=Background"
        )
        for name in self.agents:
            self.api.request("DELETE", f"/api/v1/nodes/{name}")


@pytest.fixture
def site(api: ApiServer) -> Iterator[Site]:
    options = ("--controllers=disruption", "--leader-elect=false", "--secure-port=0")
    api.spawn("budgets", need("kube-controller-manager"), "--kubeconfig", api.kubeconfig, *options)
    with closing(Site(api)) as made:
        yield made
    api.stop("budgets")


def test_an_eviction_waits_for_the_swap_or_for_the_deadline(site: Site) -> None:
    site.begin(spares=1, policy="auto = true")
    site.guards("d0", "d1")
    site.api.kubectl("cordon", "d1")
    wait_for("the eviction goes through", lambda: not site.evict("d1"))
    assert site.runs() == [("d1", "policy", "done")]
    assert site.evict("d2")
    assert site.says("d1", "no rank is left").state == "closed"
    assert site.cordoned() == (["d1"], [])
    site.api.kubectl("uncordon", "d1")

    site.api.kubectl("cordon", "d0")
    site.says("d0", "no spare is parked")
    asked = "/api/v1/events?fieldSelector=reason=GridctlDrainWaits,involvedObject.name=d0"
    wait_for("an event says why", lambda: "no spare is parked" in str(site.api.call("GET", asked)["items"]))
    kill_controller(site.home)
    assert site.evict("d0")
    site.home.policy_file.write_text('[drains]\ndeadline_s = "1s"')
    site.client = site.controller()
    site.says("d0", "the deadline has passed")
    site.guards("d2")
    assert site.history() == ["begun", "vacated", "begun", "expired"]
    assert site.cordoned() == (["d0"], [])
    steps = site.steps(1)
    assert steps == list(range(len(steps)))


@pytest.mark.rotating
def test_a_proposal_follows_the_drains_and_is_no_fault(site: Site) -> None:
    site.begin(spares=2)
    site.api.kubectl("cordon", "d1")
    (first,) = site.says("d1", "waits for confirmation").plans
    site.api.kubectl("uncordon", "d1")
    site.says("d1", "incident closed")
    assert "lifted" in gridctl(site.root, "swap", "apply", first, *YES, expect=Exit.REFUSED).stderr
    site.guards("d0", "d1")

    site.api.kubectl("cordon", "d1")
    (second,) = site.says("d1", "waits for confirmation", 1).plans
    chosen = site.client.get("plan", second, Plan).moves[0].target.node
    (other,) = {"d2", "d3"} - {chosen}
    site.guards("d0", "d1", chosen)
    site.api.kubectl("cordon", chosen)
    incident = site.says("d1", f"-> {other}", 1)
    site.guards("d0", "d1", other)
    by_hand = site.client.get("plan", data(site.root, "swap", "plan", "d1")["id"], Plan)
    assert by_hand.incident == incident.id
    assert ended(site.client, site.client.apply(by_hand.id, gate(by_hand)).id).state == "done"
    site.guards("d0", other)
    site.says("d1", "incident closed", 1)
    assert (site.cordoned(), site.incidents(chosen)) == ((["d1", chosen], []), [])
    assert "opened by a drain" in gridctl(site.root, "incident", "report", incident.id).stdout
    assert "d1" not in gridctl(site.root, "sql", "SELECT node FROM faults").stdout
    assert not data(site.root, "ask", "false-preemptions")["rows"]
    (site.out / "stop").touch()
    wait_for("the budget ends with the job", lambda: not site.api.call("GET", site.budgets)["items"])


@pytest.mark.rotating
def test_nodes_take_turns_within_rollout_freeze_and_caps(site: Site) -> None:
    site.begin(spares=2, policy='auto = true\n[rollout]\nstage = "canary"\ncanary_jobs = ["other"]')
    site.api.kubectl("cordon", "d0")
    site.says("d0", "canary")
    site.api.kubectl("uncordon", "d0")
    site.says("d0", "incident closed")
    gridctl(site.root, "freeze", *YES)
    site.home.policy_file.write_text("auto = true\n[caps]\njob_hour = 1")
    site.api.kubectl("cordon", "d0", "d1")
    site.says("d0", "frozen", 1)
    site.says("d1", "frozen")
    site.guards("d0", "d1")
    assert site.runs() == []
    gridctl(site.root, "thaw", *YES)
    (first,) = wait_for("one is moved", site.runs)
    (second,) = {"d0", "d1"} - {first[0]}
    site.says(second, "limit is 1")
    assert site.evict(second)
    site.home.policy_file.write_text("auto = true")
    site.guards("d2", "d3")
    assert site.runs() == [(first[0], "policy", "done"), (second, "policy", "done")]


@pytest.mark.rotating
def test_budgets_outlast_a_silent_agent_tampering_and_a_read_only_controller(site: Site) -> None:
    site.begin(spares=0)
    site.guards("d0", "d1")
    (name,) = [item["metadata"]["name"] for item in site.api.call("GET", site.budgets)["items"]]
    site.api.call("PATCH", f"{site.budgets}/{name}", {"spec": {"minAvailable": 0}})
    site.guards("d0", "d1")
    site.agents["d1"].process.kill()
    site.client = site.kill_controller()
    site.api.kubectl("cordon", "d1")
    site.says("d1", "ranks are on d1")
    site.guards("d0", "d1")

    kill_controller(site.home)
    site.write_fleet_file(f"read_only = true\n{site.table}")
    site.home.policy_file.write_text("[drains]\ndeadline_s = 0.1")
    site.client = site.controller()
    site.says("d1", "cannot set or lift disruption budgets")
    assert site.evict("d1")
    site.write_fleet_file(site.table)
    site.client = site.kill_controller()
    site.guards("d0")
    site.home.policy_file.write_text("[drains]\nenabled = false")
    site.guards()


@pytest.mark.rotating
def test_under_our_own_cordon_the_guard_ends_too_even_in_a_freeze(site: Site) -> None:
    site.begin(spares=0)
    gridctl(site.root, "cordon", "d1", *YES)
    wait_for("its time runs", site.history)
    site.guards("d0", "d1")
    gridctl(site.root, "freeze", *YES)
    site.home.policy_file.write_text("[drains]\ndeadline_s = 0.1")
    site.guards("d0")
    assert site.incidents("d1") == []


@pytest.mark.rotating
def test_a_missing_permission_is_named_and_a_faulty_node_is_still_cordoned(site: Site) -> None:
    site.begin(spares=1, without="poddisruptionbudgets")
    site.api.kubectl("cordon", "d1")
    site.says("d1", "lacks the Kubernetes permission to list poddisruptionbudgets.policy")
    (proposed,) = site.says("d1", "waits for confirmation").plans
    (site.root / "d1.kern").write_text("NVRM: Xid (PCI:0000:10:00): 79, pid=1, GPU has fallen off the bus.\n")
    site.says("d1", f"plan {proposed} is withdrawn")
    site.home.policy_file.write_text("auto = true")
    site.says("d1", "no rank is left")
    assert site.runs() == [("d1", "policy", "done")]
    assert site.cordoned() == (["d1"], ["d1"])


@pytest.mark.rotating
def test_a_persons_cordon_outlasts_ours_and_their_vacated_node_may_be_switched_off(site: Site) -> None:
    def spec() -> dict[str, Any]:
        return site.api.call("GET", "/api/v1/nodes/d1")["spec"]

    def is_down() -> bool:
        return any(
            found.kind == "peer_unreachable" for found in site.client.get("findings", "d1", list[Finding])
        )

    site.begin(spares=2, policy="auto = true")
    gridctl(site.root, "cordon", "d1", *YES)
    wait_for("it is held", lambda: "gridctl/held" in str(spec()))
    site.api.kubectl("cordon", "d1")
    site.says("d1", "no rank is left")
    gridctl(site.root, "uncordon", "d1", *YES)
    wait_for("it is not held", lambda: "gridctl/held" not in str(spec()))
    assert spec()["unschedulable"]

    agent, address = site.agents["d1"], site.agents["d1"].url.removeprefix("https://")
    agent.process.kill()
    agent.process.wait()
    place = agent.address, int(address.rpartition(":")[2])
    # A refusal would show that the machine is up. A full backlog answers nothing.
    with socket.create_server(place, backlog=0), socket.create_connection(place):
        wait_for("it is known to be down", is_down)
    config = agent.home / "agent.toml"
    config.write_text(config.read_text().replace(f"{agent.address}:0", address))
    agent.start()
    site.api.kubectl("uncordon", "d1")
    wait_for("it is back", lambda: not is_down())
    assert site.client.view("open-incidents", Incident) == []
