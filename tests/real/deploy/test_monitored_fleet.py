"""From the units' own command lines to a fleet that a real Prometheus watches."""

import json
import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from gridctl.client import routes
from gridctl.control.api.metrics import METRICS
from gridctl.deploy.grafana import DASHBOARD_FILE
from gridctl.deploy.prometheus import files
from support.fleets.agents import Client, Refused, free_port, wait_for
from support.fleets.command_line import gridctl
from support.fleets.swap_fleet import JOB, parked, swap_fleet, training
from support.services.prometheus import ask, complaints, server, value


class Host:
    """Takes an install script, and starts its unit in place of systemd (see test_under_systemd.py)."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self._root, self._stack, self._calls = root, stack, root / "calls"
        self.services: dict[str, subprocess.Popen[bytes]] = {}
        (root / "etc/systemd/system").mkdir(parents=True)
        (root / "systemctl").write_text('#!/bin/sh\necho "$@" >> "$DESTDIR/calls"\n')
        (root / "systemctl").chmod(0o700)

    def install(self, script: Path, *words: str) -> str:
        self._calls.write_text("")
        environment = {**os.environ, "DESTDIR": str(self._root), "PATH": f"{self._root}:{os.defpath}"}
        with script.open() as text, (log := self._root / "said").open("w") as out:
            shell = subprocess.Popen(
                ["sh", "-s", "--", *words], stdin=text, stdout=out, stderr=out, env=environment
            )
        wait_for("a restart", lambda: shell.poll() is not None or "restart" in self._calls.read_text())
        for name in re.findall("restart (.*)", self._calls.read_text()):
            self._start(name)
        shell.wait()
        return log.read_text()

    def _start(self, name: str) -> None:
        unit = (self._root / f"etc/systemd/system/{name}.service").read_text().replace("%%", "%")
        command, variables = (
            shlex.split(" ".join(re.findall(f"^{key}=(.*)", unit, re.M)))
            for key in ("ExecStart", "Environment")
        )
        process = subprocess.Popen(["env", "-i", *variables, *command], cwd="/", stdin=subprocess.DEVNULL)
        self.services[name] = self._stack.enter_context(process)
        self._stack.callback(process.kill)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as made:
        yield made


def check_labels(page: str) -> None:
    """The dashboard's test takes the labels from the guide."""
    guide = (Path(__file__).parents[3] / "docs/reference/metrics.md").read_text()
    documented = dict(re.findall(r"`gridctl_(\w+)\{([\w,]+)\}`", guide))
    for name, labels in re.findall(r"^gridctl_(\w+)\{(.*)\}", page, re.M):
        assert set(re.findall(r'(\w+)="', labels)) == {"fleet", *documented.get(name, "fleet").split(",")}


def test_from_init_to_an_alert(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHON_KEYRING_BACKEND", "keyring.backends.fail.Keyring")
    root = Path(stack.enter_context(tempfile.TemporaryDirectory(" 5%")))
    home, host, listen = root / "home", Host(root, stack), f"127.0.0.1:{free_port()}"
    gridctl(home, "init", "prod", "--listen", listen, "--passphrase-file", "-", types="a long passphrase\n")
    agents = ["--agent-home", str(root / "agent"), "--agent-user", str(os.getuid())]
    gridctl(home, "deploy", "systemd", str(root), "--nodes", "gpu-[001-256]", *agents)
    assert "installed and running" in host.install(root / "install-controller.sh")
    script, node = root / "install-agent.sh", ["--port", str(free_port()), "--node"]
    assert not script.stat().st_mode & 0o077
    assert "gpu-257" in host.install(script, *node, "gpu-257")
    assert list(host.services) == ["gridctl"]
    assert "installed and running" in host.install(script, *node, "gpu-007")
    assert "unchanged" in host.install(script, *node, "gpu-007")

    gridctl(home, "grant", "prometheus", str(root / "scraper"), "--days", "7", "--yes", "-r", "monitoring")
    gridctl(home, "deploy", "prometheus", str(root), "--trust", str(root / "scraper"))
    config = (root / "gridctl.prometheus.yml").read_text().replace(": 15s", ": 1s")
    (root / "prometheus.yml").write_text(config + "global: {evaluation_interval: 1s}\n")
    viewer = Client(f"https://{listen}", root / "scraper")
    wait_for("the node is listed", lambda: viewer.get("/v1/targets"))
    port = stack.enter_context(server(root))
    wait_for("the agent is scraped", lambda: value(port, 'gridagent_info{node="gpu-007",fleet="prod"}'))
    wait_for("the controller is scraped", lambda: value(port, 'gridctl_nodes{state="ready"} == 1'))
    page = viewer.request("GET", "/metrics").decode()
    assert complaints(page) == (0, [])
    check_labels(page)
    assert METRICS.keys() - re.findall(r"^gridctl_(\w+)", page, re.M) == {"job_state", "job_step"}
    with pytest.raises(Refused, match="403"):
        Client(f"https://{listen}", None, root / "scraper/ca.crt").request("GET", "/metrics")

    def alert(name: str, labels: str = "") -> None:
        wait_for(name, lambda: value(port, f'ALERTS{{alertname="Gridctl{name}",{labels}}}'))

    gridctl(home, "freeze", "--yes", "-r", "upgrade")
    (home / "policy.toml").write_text("[")
    host.services["gridagent"].kill()
    alert("CertificateExpiring", 'certificate="scraper"')
    alert("LeftFrozen")
    alert("ControllerProblem", 'part="config"')
    alert("NodeUnreachable", 'node="gpu-007"')
    assert not value(port, "gridctl_node_verdict"), "an unreachable node is not healthy"
    assert not [
        rule for group in ask(port, "rules")["groups"] for rule in group["rules"] if rule.get("lastError")
    ]


def panels(folder: Path, port: int) -> dict[str, dict[str, float]]:
    """Ask Prometheus each panel's query. Return title -> legend, or a table's state -> the last value."""
    found: dict[str, dict[str, float]] = {}
    for panel in json.loads((folder / DASHBOARD_FILE).read_text())["panels"]:
        for target in panel["targets"]:
            query, now = target["expr"].replace("$fleet", "testfleet"), time.time()
            over = {"start": f"{now - 5:.3f}", "end": f"{now:.3f}", "step": "1"} if target["range"] else {}
            legend = (target["legendFormat"] or "{{state}}").replace("{{", "{").replace("}}", "}")
            found[panel["title"]] = {
                legend.format_map(one["metric"]): float(one.get("values", [one.get("value")])[-1][1])
                for one in ask(port, "query_range" if over else "query", query=query, **over)["result"]
            }
    return found


@pytest.mark.rotating
def test_the_page_and_the_dashboard_show_jobs_and_spares() -> None:
    with swap_fleet() as fleet:
        fleet.nodes("n1", "n2")
        fleet.train("n1")
        fleet.park("n2")
        client = fleet.controller()
        training(client)
        parked(client)
        url = client.request(routes.LISTEN, "127.0.0.1:0")
        page = Client(url, fleet.trust_of("viewer")).request("GET", "/metrics").decode()
        made = files([url.removeprefix("https://")], fleet.trust_of("viewer"))
        made["prometheus.yml"] = made["gridctl.prometheus.yml"].replace(": 15s", ": 1s")
        for name, text in made.items():
            (fleet.out / name).write_text(text)
        with server(fleet.out) as port:
            wait_for("Prometheus is up", lambda: "Server is ready" in (fleet.out / "log").read_text())
            wait_for("the rank is scraped", lambda: value(port, "gridagent_rank_loss"))
            wait_for("the job is scraped", lambda: value(port, "gridctl_job_step"))
            shown = panels(fleet.out, port)
    print(shown)
    for title in ("Step", "Step time", "Loss"):
        assert shown[title].keys() == {JOB}
        assert shown[title][JOB] > 0
    assert all(shown.values()), "a panel is empty"
    assert shown["Stalled jobs"] == {"Stalled jobs": 0}
    assert shown["Spares ready"] == {"Spares ready": 1}
    assert shown["Jobs that are not training"] == {"none": 1}
    assert (shown["Nodes"]["ready"], shown["Spares"]["parked"]) == (2, 1)
    assert f'gridctl_job_state{{fleet="testfleet",state="training",training_job="{JOB}"}} 1.0' in page
    assert 'gridctl_spares{fleet="testfleet",state="parked"} 1.0' in page
    assert set(re.findall(r"^gridctl_(\w+)", page, re.M)) == set(METRICS)
    check_labels(page)
