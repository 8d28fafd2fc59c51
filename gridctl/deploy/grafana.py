"""Render a Grafana dashboard over the controller's and the agents' metrics.

A count is 0 only while a controller leads the fleet and is scraped. Otherwise it is absent and shown as
UNKNOWN: Grafana would draw a missing value in the colour of the lowest threshold.
"""

import json
from collections.abc import Iterator
from typing import Any

DASHBOARD_FILE = "gridctl.dashboard.json"

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
_COLUMNS = 24

Panel = dict[str, Any]


def _metric(name: str, *matchers: str) -> str:
    return name + "{" + ",".join(('fleet="$fleet"', *matchers)) + "}"


_LEADS = f"max({_metric('gridctl_leader')} == 1)"
_NODES = f"sum(max by (state) ({_metric('gridctl_nodes')}))"


def _each(labels: str, name: str, *matchers: str) -> str:
    """Drop the label "instance": around a failover, two controllers report the same."""
    return f"max by ({labels}) ({_metric(f'gridctl_{name}', *matchers)})"


def _total(series: str) -> str:
    return f"(sum({series}) or vector(0)) and on () {_LEADS}"


def _panel(kind: str, title: str, text: str, queries: dict[str, str], defaults: Panel, **more: Any) -> Panel:
    """`queries` are by legend. Only a chart looks back: the last value in a range may be hours old."""
    when = {"range": kind == "timeseries", "instant": kind != "timeseries"}
    targets = [
        {"refId": chr(ord("A") + at), "datasource": _SOURCE, "expr": expr, "legendFormat": legend, **when}
        for at, (legend, expr) in enumerate(queries.items())
    ]
    about = {"type": kind, "title": title, "description": text, "datasource": _SOURCE}
    return {**about, "targets": targets, "fieldConfig": {"defaults": defaults, "overrides": []}, **more}


def _count(title: str, text: str, expr: str, none: str = "green", some: str = "red") -> Panel:
    steps = [{"color": "orange", "value": None}, {"color": none, "value": 0}, {"color": some, "value": 1}]
    unknown = {"match": "null+nan", "result": {"text": "UNKNOWN", "color": "orange"}}
    defaults = {
        "noValue": "UNKNOWN",
        "decimals": 0,
        "color": {"mode": "thresholds"},
        "thresholds": {"mode": "absolute", "steps": steps},
        "mappings": [{"type": "special", "options": unknown}],
    }
    options = {"colorMode": "background", "graphMode": "none", "reduceOptions": {"calcs": ["last"]}}
    return _panel("stat", title, text, {title: expr}, defaults, options=options)


def _names(title: str, text: str, *series: str) -> Panel:
    """List the labels of some series, which must include "state"."""
    none = f'label_replace({_LEADS}, "state", "none", "", "")'
    found = " or ".join(series)
    expr = f"({found}) or on () {none}"
    hide = {"id": "organize", "options": {"excludeByName": {"Time": True, "Value": True}}}
    panel = _panel("table", title, text, {"": expr}, {"noValue": "UNKNOWN"}, transformations=[hide])
    panel["targets"][0]["format"] = "table"
    return panel


def _chart(title: str, text: str, queries: dict[str, str], unit: str = "short") -> Panel:
    return _panel("timeseries", title, text, queries, {"unit": unit, "custom": {"spanNulls": False}})


def _answer() -> list[Panel]:
    judged = _each("node", "node_verdict", 'verdict!="blind"')
    return [
        _count(
            "Stalled jobs",
            "They wait for a replacement of a rank. Run `gridctl incidents`.",
            _total(_each("training_job", "job_state", 'state="standing"')),
        ),
        _count(
            "Jobs down",
            "They have died, were stopped, or have ranks that do not report. Run `gridctl jobs`.",
            _total(_each("training_job", "job_state", 'state="incomplete"')),
            some="yellow",
        ),
        _count(
            "Open incidents",
            "Run `gridctl incidents`.",
            _total(_each("acknowledged", "incidents_open")),
        ),
        _count(
            "Spares ready",
            "Parked spares and hot standbys. Without one, no rank can move. Run `gridctl spares`.",
            _total(_each("state", "spares", 'state=~"parked|standby"')),
            none="red",
            some="green",
        ),
        _count(
            "Unmonitored nodes",
            "Unreachable, not polled yet, or blind: a fault there would go unnoticed. Run `gridctl doctor`.",
            f"({_NODES} - (count({judged}) or vector(0))) and on () {_LEADS}",
        ),
        _count(
            "Controller problems",
            "Failing parts, read-only mode and lag. UNKNOWN: no leader is scraped. Run `gridctl doctor`.",
            _total(
                f"{_each('part', 'problem')} or max({_metric('gridctl_read_only')} and on (instance) "
                f"{_metric('gridctl_leader')} == 1) + (max({_metric('gridctl_lag_seconds')}) > bool 0)"
            ),
        ),
    ]


def _where() -> list[Panel]:
    sick = _each("node, verdict", "node_verdict", 'verdict!="healthy"')
    return [
        _names(
            "Jobs that are not training",
            "`standing` is stalled. `gridctl jobs` says how an `incomplete` job ended.",
            _each("training_job, state", "job_state", 'state!~"training|finished"'),
        ),
        _names(
            "Nodes that are not healthy",
            "`blind` is unmonitored.",
            f'max by (node, state) (label_replace({sick}, "state", "$1", "verdict", "(.*)"))',
            f'label_replace({_each("node", "node_reachable")} == 0, "state", "unreachable", "", "")',
        ),
    ]


def _training() -> list[Panel]:
    step = _metric("gridctl_job_step")
    slowest = _metric("gridagent_rank_step_duration_seconds")
    live = f"and on (instance, exported_job, rank) {_metric('gridagent_rank_connected')} == 1"
    return [
        _chart(
            "Step",
            "A flat line is a job that makes no progress.",
            {"{{training_job}}": f"max by (training_job) ({step})"},
        ),
        _chart(
            "Step time",
            "The median of the slowest rank.",
            {"{{exported_job}}": f"max by (exported_job) ({slowest} {live})"},
            "s",
        ),
        _chart(
            "Loss",
            "The mean of the ranks that report one. A NaN leaves a gap.",
            {"{{exported_job}}": f"avg by (exported_job) ({_metric('gridagent_rank_loss')} {live})"},
        ),
    ]


def _fleet() -> list[Panel]:
    return [
        _chart("Nodes", "By state.", {"{{state}}": _each("state", "nodes")}),
        _chart("Spares", "By state.", {"{{state}}": _each("state", "spares")}),
        _chart(
            "Runs that have not ended",
            "One that is held or interrupted waits for an operator. Run `gridctl run list`.",
            {"{{state}}": _each("state", "runs", 'state=~"running|held|interrupted"')},
        ),
    ]


def _laid_out(*rows: tuple[int, list[Panel]]) -> Iterator[Panel]:
    y = 0
    for height, panels in rows:
        width = _COLUMNS // len(panels)
        for at, panel in enumerate(panels):
            yield {**panel, "gridPos": {"x": at * width, "y": y, "w": width, "h": height}}
        y += height


def dashboard() -> str:
    """Return the dashboard's JSON, for Grafana's import dialog or a provisioning folder."""
    panels = _laid_out((4, _answer()), (6, _where()), (8, _training()), (7, _fleet()))
    variables = [
        {"name": "datasource", "label": "Prometheus", "type": "datasource", "query": "prometheus"},
        {
            "name": "fleet",
            "label": "Fleet",
            "type": "query",
            "datasource": _SOURCE,
            "query": "label_values(gridctl_info, fleet)",
            "refresh": 2,  # when the time range changes
        },
    ]
    document = {
        "uid": "gridctl",
        "title": "gridctl",
        "tags": ["gridctl"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": variables},
        "panels": [{"id": number, **panel} for number, panel in enumerate(panels, 1)],
    }
    return json.dumps(document, indent=2) + "\n"
