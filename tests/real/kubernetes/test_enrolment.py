"""Agents enrol with their pod's token, which the real API server reviews. The test is the kubelet."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gridagent.common.enrolment import renew
from gridagent.common.identity import own_identity
from gridagent.common.journal import read
from gridctl.ports.kubernetes.permissions import NEEDED
from gridctl.trust import Authority
from support.fleets.agents import DEADLINE_S, free_port, wait_for
from support.fleets.command_line import data, gridctl
from support.fleets.joining import Site, end, new_site
from support.fleets.standbys import YES
from support.kubernetes.api_server import ApiServer


class Install:
    def __init__(self, api: ApiServer, site: Site, namespace: str) -> None:
        self.api, self.site, self.namespace = api, site, namespace
        self.path, self.volume = f"/api/v1/namespaces/{namespace}", site.root / "volume"
        self.port = free_port()
        self.volume.mkdir()
        api.call("POST", f"{self.path}/serviceaccounts", {"metadata": {"name": "agent"}})
        api.call("POST", f"{self.path}/configmaps", {"metadata": {"name": "agent-join"}})
        self.controller = site.watch()
        self.mount()

    def mount(self) -> None:
        def published() -> dict[str, str]:
            return self.api.call("GET", f"{self.path}/configmaps/agent-join").get("data", {})

        url = (self.site.home.trust / "join.url").read_text()
        wait_for("the controller publishes", lambda: published().get("url") == url)
        for name, text in published().items():
            (self.volume / name).write_text(text)

    def pod(self, node: str, ip: str, account: str = "agent", audience: str = "gridctl") -> str:
        """Create a pod, and mount its token."""
        name = f"agent-{secrets.token_hex(4)}"
        spec = {"nodeName": node, "serviceAccountName": account, "containers": [{"name": "a", "image": "a"}]}
        self.api.call("POST", f"{self.path}/pods", {"metadata": {"name": name}, "spec": spec})
        if ip:
            self.report(name, ip)
        self.give(self.api.token_of(self.namespace, account, pod=name, audience=audience))
        return name

    def report(self, pod: str, ip: str) -> None:
        self.api.call("PATCH", f"{self.path}/pods/{pod}/status", {"status": {"podIP": ip}})

    def give(self, token: str) -> None:
        (self.volume / "token").write_text(token)

    def options(self, node: str) -> list[str]:
        return ["--kubernetes", str(self.volume), "--node", node, "--port", str(self.port)]

    def join(self, node: str, *more: str) -> str:
        return self.site.join(node, *self.options(node), *more)

    def refused(self, node: str, *more: str) -> str:
        before = self.site.nodes()
        said = self.site.join("refused", *self.options(node), *more, expect=1)
        assert self.site.nodes() == before
        assert not (self.site.root / "refused/trust").exists()
        return said


@contextmanager
def installed(api: ApiServer, without: str = "") -> Iterator[Install]:
    allowed = [rule for rule in NEEDED if rule.resource != without and rule.resource != "nodes/status"]
    rules = [{"apiGroups": [p.group], "resources": [p.resource], "verbs": list(p.verbs)} for p in allowed]
    namespace = api.namespace()
    config = f'kubeconfig = "{api.kubeconfig_allowed(rules)}"\nagent_account = "{namespace}/agent"\n'
    with new_site(f"[kubernetes]\n{config}") as site:
        yield Install(api, site, namespace)
    api.call("DELETE", f"/api/v1/namespaces/{namespace}/pods", {"gracePeriodSeconds": 0})


@pytest.fixture(scope="module")
def install(api: ApiServer) -> Iterator[Install]:
    with installed(api) as made:
        yield made


def test_a_pod_enrols_its_node_and_outlasts_the_controllers_pod(install: Install) -> None:
    site, pod, home = install.site, install.pod("join-1", ""), install.site.root / "join-1"
    joining = site.agent("join-1", "join", *install.options("join-1"))
    wait_for("it waits for its address", lambda: "no address" in site.said("join-1"))
    install.report(pod, "127.0.0.41")
    assert joining.wait(DEADLINE_S) == 0, site.said("join-1")
    serving = site.agent("join-1", "serve")
    wait_for("it is polled", lambda: any(node["reachable"] for node in data(site.home.state, "nodes")))
    journal = str([record.data for record in read(site.home.journal)])
    assert f"by pod {install.namespace}/{pod}" in journal
    assert (install.volume / "token").read_text() not in journal + site.home.log.read_text()

    end(serving)
    end(install.controller)
    (home / "agent.toml").write_text("gpus = 8\n")
    assert "already enrolled" in install.join("join-1", "--address", "127.0.0.41")
    config = f'node = "join-1"\nlisten = "127.0.0.41:{install.port}"\ngpus = 8\n'
    assert (home / "agent.toml").read_text() == config
    install.controller = site.watch()
    install.mount()
    assert own_identity(home / "trust").serial != renew(home).serial


def test_only_a_live_agent_enrols_and_only_its_own_node(install: Install) -> None:
    install.pod("join-2", "127.0.0.42", audience="")
    assert "for the audience gridctl" in install.refused("join-2")
    install.pod("join-2", "127.0.0.42", account="default")
    assert "not to the agents' account" in install.refused("join-2")
    install.give(install.api.token_of(install.namespace, "agent", audience="gridctl"))
    assert "not bound to a pod" in install.refused("join-2")
    install.give("nonsense")
    assert "rejects the token" in install.refused("join-2")
    pod = install.pod("join-2", "127.0.0.42")
    assert "may enrol no other node" in install.refused("join-1")
    assert "not 127.0.0.43" in install.refused("join-2", "--address", "127.0.0.43")
    install.api.call("DELETE", f"{install.path}/pods/{pod}", {"gracePeriodSeconds": 0})
    assert any(map(install.refused("join-2").count, ("has ended", "rejects the token")))


def test_the_token_is_not_sent_to_an_unverified_controller(install: Install) -> None:
    install.pod("join-3", "127.0.0.43")
    other = Authority.ephemeral(install.site.root / "other", "lab")
    (install.volume / "ca.crt").write_bytes((other.trust_dir / "ca.crt").read_bytes())
    try:
        assert "was rejected" in install.refused("join-3")
    finally:
        install.mount()


def test_a_node_of_an_earlier_install_joins_the_new_fleet(install: Install) -> None:
    trust = install.site.root / "join-7/trust"
    Authority.ephemeral(install.site.root / "old", "old").write_identity(
        trust, "node", "join-7", ["127.0.0.47"]
    )
    install.pod("join-7", "127.0.0.47")
    install.join("join-7")
    assert [own_identity(one).fleet for one in sorted(trust.parent.glob("trust*"))] == ["lab", "old"]


def test_a_revoked_node_stays_out_until_it_is_readmitted(install: Install) -> None:
    install.pod("join-4", "127.0.0.44")
    install.join("join-4")
    gridctl(install.site.home.state, "revoke", "join-4", *YES)
    assert "is revoked" in install.refused("join-4")
    gridctl(install.site.home.state, "enroll", "join-4", "--address", f"127.0.0.44:{install.port}")
    assert "joined as" in install.join("join-4")


def test_an_address_passes_to_another_node_once_its_node_is_deleted(install: Install) -> None:
    for ip in ("127.0.0.45", "127.0.0.46"):
        install.pod("join-5", ip)
        install.join("join-5", "--address", ip)
        assert install.site.nodes()["join-5"].url == f"https://{ip}:{install.port}"
    status = {"addresses": [{"type": "InternalIP", "address": ip}]}
    install.api.call("POST", "/api/v1/nodes", {"metadata": {"name": "join-5"}, "status": status})
    try:
        install.pod("join-6", ip)
        assert "lists join-5" in install.refused("join-6")
    finally:
        install.api.call("DELETE", "/api/v1/nodes/join-5")
    install.join("join-6")
    assert install.site.nodes().keys() & {"join-5", "join-6"} == {"join-6"}


def test_a_missing_permission_is_named(api: ApiServer) -> None:
    with installed(api, without="tokenreviews") as install:
        install.pod("join-8", "127.0.0.48")
        assert "permission to create tokenreviews" in install.refused("join-8", "--wait", "0")
