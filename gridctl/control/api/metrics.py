"""Serve the controller's own metrics, and the list of agents, to Prometheus (docs/deploy/systemd.md)."""

import shutil
import ssl
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from urllib.parse import urlsplit

from aiohttp import web
from cryptography import x509

from gridagent.node.telemetry.prometheus import Family, encode
from gridctl import __version__
from gridctl.control.api.call import Call
from gridctl.control.controller import Controller
from gridctl.model.fleet import Node, disk_warning, jobs, spares, state_of
from gridctl.model.recovery.rehearsals import without_rehearsals
from gridctl.model.runs import ENDS

#: Name after "gridctl_" -> help.
METRICS = {
    "info": "Always 1; the labels give the controller's version and role.",
    "start_time_seconds": "When the controller started.",
    "leader": "1 for a single controller or the leader, 0 for a standby.",
    "read_only": "1 while the controller may not act.",
    "problem": "1 while this part fails: config, journal, database, notify or scheduler.",
    "lag_seconds": "How far the controller is behind the nodes' streams; 0 while it keeps up.",
    "samples_shed_total": "Routine samples skipped to catch up.",
    "cpu_seconds_total": "CPU time of the controller's process.",
    "home_free_bytes": "Free space for the journal.",
    "journal_records_total": "Records in the journal.",
    "notifications_late": "Notifications that failed and will be retried.",
    "certificate_expiry_time_seconds": "When the root, issuer, operator or scraper certificate expires.",
    "nodes": "Nodes by state.",
    "agents": "Reachable agents by version.",
    "node_reachable": "1 if the node's agent answered the last poll; absent before the first.",
    "node_verdict": "1 for the verdict on a reachable node: healthy, suspect, faulty or blind.",
    "node_disk_low": "1 while the disk of a reachable agent is full or nearly so.",
    "node_certificate_expiry_time_seconds": "When a reachable node's certificate expires.",
    "job_state": "1 for the state of a training job.",
    "job_step": "The latest step of a training job.",
    "spares": "Spare processes by state.",
    "incidents_open": "Open incidents, by whether somebody has acknowledged them.",
    "runs": "Runs in the journal by state.",
    "frozen_scopes": "Scopes (the fleet, or a job) that this home has frozen.",
}


async def metrics(since_unix_s: float, call: Call[None]) -> web.StreamResponse:
    """Handle `routes.METRICS`."""
    fleet, controller = call.fleet, call.controller
    page, nodes = _Page(fleet.config.fleet.name), without_rehearsals(fleet.nodes.values())
    page.add("start_time_seconds", since_unix_s)
    _add_process(page, controller)
    _add_certificates(page, controller, call.request.get_extra_info("peercert"))
    if fleet.role.name != "standby":  # whose view may be old, and would count everything twice
        _add_nodes(page, controller, nodes)
        _add_work(page, controller, nodes)
    body, content_type = encode(page.families.values())
    return web.Response(body=body, headers={"Content-Type": content_type})


async def targets(call: Call[None]) -> list[dict[str, object]]:
    """Handle `routes.TARGETS`."""
    return [
        {"targets": [urlsplit(url).netloc], "labels": {"fleet": call.fleet.config.fleet.name, "node": node}}
        for node, url in call.fleet.files.urls.items()
    ]


class _Page:
    def __init__(self, fleet: str) -> None:
        self._fleet = fleet
        self.families = {
            name: Family(f"gridctl_{name}", "counter" if name.endswith("_total") else "gauge", text)
            for name, text in METRICS.items()
        }

    def add(self, name: str, value: float, **labels: str) -> None:
        self.families[name].add(float(value), fleet=self._fleet, **labels)

    def count(self, name: str, label: str, found: Iterable[str], always: Iterable[str] = ()) -> None:
        for value, count in {**dict.fromkeys(always, 0), **Counter(found)}.items():
            self.add(name, count, **{label: value})


def _add_process(page: _Page, controller: Controller) -> None:
    fleet = controller.fleet
    page.add("info", 1, version=__version__, role=fleet.role.name)
    page.add("leader", fleet.role.name != "standby")
    page.add("read_only", bool(fleet.read_only))
    problems = {
        "config": fleet.files.config_error,
        "journal": fleet.state.damage or fleet.state.unwritten,
        "database": fleet.role.problem,
        "notify": controller.notifier.config_error,
        "scheduler": fleet.role.name != "standby" and fleet.scheduling.unknown,
    }
    for part, problem in problems.items():
        page.add("problem", bool(problem), part=part)
    page.add("lag_seconds", fleet.poll.lag.lag_s)
    page.add("samples_shed_total", fleet.poll.lag.samples_shed)
    page.add("cpu_seconds_total", time.process_time())
    page.add("journal_records_total", fleet.state.seq)
    with suppress(OSError):
        page.add("home_free_bytes", shutil.disk_usage(fleet.home.state).free)


def _add_certificates(page: _Page, controller: Controller, scraper: Mapping[str, str] | None) -> None:
    metric = "certificate_expiry_time_seconds"
    for name, file in {"root": "ca.crt", "issuer": "issuer.crt", "operator": "operator.crt"}.items():
        with suppress(OSError, ValueError):  # a granted home has no issuer
            found = x509.load_pem_x509_certificate((controller.fleet.home.trust / file).read_bytes())
            page.add(metric, found.not_valid_after_utc.timestamp(), certificate=name)
    if scraper:  # nothing renews a granted certificate
        page.add(metric, ssl.cert_time_to_seconds(scraper["notAfter"]), certificate="scraper")


def _add_nodes(page: _Page, controller: Controller, nodes: list[Node]) -> None:
    states = ("ready", "cordoned", "quarantined", "unreachable", "unknown")
    page.count("nodes", "state", map(state_of, nodes), states)
    page.count("agents", "version", (n.status.version for n in nodes if n.reachable and n.status))
    for node in nodes:
        if node.polled:
            page.add("node_reachable", node.reachable, node=node.name)
        if node.reachable and node.status:
            page.add("node_verdict", 1, node=node.name, verdict=controller.monitor.verdict(node.name))
            page.add("node_disk_low", bool(disk_warning(node)), node=node.name)
            if expiry_unix_s := node.status.cert_not_after_unix_s:
                page.add("node_certificate_expiry_time_seconds", expiry_unix_s, node=node.name)


def _add_work(page: _Page, controller: Controller, nodes: list[Node]) -> None:
    state = controller.fleet.state
    for job in jobs(nodes):  # the label "job" is Prometheus's own
        page.add("job_state", 1, training_job=job.name, state=job.state)
        page.add("job_step", job.step, training_job=job.name)
    page.count("spares", "state", (spare.state for spare in spares(nodes)), ["parked"])
    acknowledged = ("yes" if one.acked_by else "no" for one in state.incidents.open() if not one.part_of)
    page.count("incidents_open", "acknowledged", acknowledged, ("yes", "no"))
    runs = (run.state if run.ended else state.run(run.id).state for run in state.run_outlines.values())
    page.count("runs", "state", runs, ("running", "held", "interrupted", *ENDS))
    page.add("frozen_scopes", sum(last.what == "freeze" for last in state.freezes.values()))
    page.add("notifications_late", len(controller.notifier.retries))
