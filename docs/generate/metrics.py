"""The metrics for Prometheus, from their HELP texts."""

from collections.abc import Iterator
from unittest import mock

from source import prose, table

from gridagent.node.telemetry import metric_names, prometheus
from gridctl.control.api.metrics import METRICS

#: Besides `fleet`. tests/real/deploy/test_monitored_fleet.py compares them with a controller's.
_LABELS = {
    "info": "version,role",
    "problem": "part",
    "certificate_expiry_time_seconds": "certificate",
    "nodes": "state",
    "agents": "version",
    "node_reachable": "node",
    "node_verdict": "node,verdict",
    "node_disk_low": "node",
    "node_certificate_expiry_time_seconds": "node",
    "job_state": "training_job,state",
    "job_step": "training_job",
    "spares": "state",
    "incidents_open": "acknowledged",
    "runs": "state",
}

_PAGE = """\
# Metrics

The controller and every agent serve `GET /metrics`. `gridctl deploy prometheus` writes the scrape
configuration and the alert rules: see [systemd](../deploy/systemd.md). A name that ends in `_total` is a
counter, and any other a gauge. An unknown value is absent, never 0.

## Controller

Each also has the label `fleet`. A standby leaves out those about nodes, jobs, spares, incidents, runs,
freezes and notifications.

{controller}

## Agent

Prometheus stores the label `job` as `exported_job`.

{agent}

## Devices

An agent exports each value of its [telemetry sources](telemetry.md) in base units, with the label `device`.
`KIND` is the part of the device's name before the colon: `temp_c` of `gpu:3` becomes
`gridagent_gpu_temp_celsius{{device="gpu:3"}}`. Values that are not listed here follow the same rule.

A GPU's values also appear under the names, labels and units of NVIDIA's dcgm-exporter, so that its dashboards
work. `DCGM_FI_DEV_XID_ERRORS` is left out, because a gauge of the last Xid hides repeats.

{devices}
"""


def page() -> str:
    controller = ((_series(f"gridctl_{n}", _LABELS.get(n, "")), prose(text)) for n, text in METRICS.items())
    return _PAGE.format(
        controller=table("Metric | Meaning", controller),
        agent=table("Metric | Meaning", _agent()),
        devices=table("Value | Metric | Meaning", map(_device, metric_names._HELP)),
    )


def _series(name: str, labels: str) -> str:
    return f"`{name}{{{labels}}}`" if labels else f"`{name}`"


def _agent() -> Iterator[tuple[str, str]]:
    """Read the page of a node that has one of everything."""
    status = mock.MagicMock(ranks=[mock.MagicMock()], sources=[mock.MagicMock()])
    samples = prometheus.Samples()
    samples.take({"device": "gpu:0", "uuid": "GPU-0", "v": {}})
    for family in prometheus.node_families(status, samples):
        labels = dict(next(iter(family.points)))
        yield _series(family.name, ",".join(labels)), prose(family.text)


def _device(value: str) -> tuple[str, str, str]:
    own, dcgm = metric_names.neutral("KIND", value), metric_names.dcgm(value)
    return f"`{value}`", "<br>".join(f"`{one.name}`" for one in (own, dcgm) if one), prose(own.text)
