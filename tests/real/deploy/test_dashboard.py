"""The Grafana dashboard asks only for what is exported, and promtool gets the right answers from it."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from msgspec.structs import replace

from gridagent.node.telemetry.prometheus import _rank_families
from gridctl.control.api.metrics import METRICS
from gridctl.deploy.grafana import DASHBOARD_FILE
from gridctl.deploy.prometheus import files
from support.programs import need
from support.samples.runbook_world import rank, status

DASHBOARD = json.loads(files([], Path())[DASHBOARD_FILE])
QUERIES = {panel["title"]: target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]}
HEALTHY = {
    "gridctl_leader{}": 1,
    "gridctl_read_only{}": 0,
    "gridctl_lag_seconds{}": 0,
    'gridctl_problem{part="journal"}': 0,
    'gridctl_nodes{state="ready"}': 1,
    'gridctl_node_reachable{node="n1"}': 1,
    'gridctl_node_verdict{node="n1",verdict="healthy"}': 1,
    'gridctl_job_state{training_job="lm",state="training"}': 1,
    'gridctl_spares{state="parked"}': 2,
    'gridctl_incidents_open{acknowledged="no"}': 0,
}
TROUBLED = HEALTHY | {
    "gridctl_read_only{}": 1,
    "gridctl_lag_seconds{}": 9,
    'gridctl_problem{part="journal"}': 1,
    'gridctl_nodes{state="ready"}': 2,
    'gridctl_nodes{state="unreachable"}': 1,
    'gridctl_nodes{state="unknown"}': 1,
    'gridctl_node_verdict{node="n2",verdict="blind"}': 1,
    'gridctl_node_reachable{node="n3"}': 0,
    'gridctl_job_state{training_job="a",state="standing"}': 1,
    'gridctl_job_state{training_job="b",state="incomplete"}': 1,
    'gridctl_spares{state="parked"}': 0,
    'gridctl_spares{state="lost"}': 2,
    'gridctl_incidents_open{acknowledged="no"}': 2,
    'gridctl_incidents_open{acknowledged="yes"}': 1,
}
#: Panel -> its answer for these two fleets.
ANSWERS = {
    "Stalled jobs": (0, 1),
    "Jobs down": (0, 1),
    "Open incidents": (0, 3),
    "Spares ready": (2, 0),
    "Unmonitored nodes": (0, 3),
    "Controller problems": (0, 3),
    "Jobs that are not training": (
        {'state="none"': 1},
        {'training_job="a",state="standing"': 1, 'training_job="b",state="incomplete"': 1},
    ),
    "Nodes that are not healthy": (
        {'state="none"': 1},
        {'node="n2",state="blind"': 1, 'node="n3",state="unreachable"': 0},
    ),
}


def exported():
    """Return metric -> labels as Prometheus stores them. test_monitored_fleet.py checks the guide's."""
    guide = (Path(__file__).parents[3] / "docs/reference/metrics.md").read_text()
    own = dict(re.findall(r"`gridctl_(\w+)\{([\w,]+)\}`", guide))
    found = {f"gridctl_{name}": {"fleet", "instance", *own.get(name, "").split(",")} for name in METRICS}
    for family in _rank_families(status("n1", ranks=[replace(rank(0), loss=1.0)])):
        labels = dict(next(iter(family.points)))
        # The scrape job's name takes the label "job".
        own = ["exported_job" if label == "job" else label for label in labels]
        found[family.name] = {"fleet", "node", "instance", *own}
    return found


@pytest.mark.parametrize("panel", DASHBOARD["panels"], ids=lambda panel: panel["title"])
def test_a_panel_uses_only_exported_metrics_and_labels(panel):
    known = exported()
    for target in panel["targets"]:
        assert target["datasource"]["uid"] == panel["datasource"]["uid"] == "${datasource}"
        expr = target["expr"]
        selectors = re.findall(r"(\w+)\{(.*?)\}", expr)
        assert [name for name, _ in selectors] == re.findall(r"grid\w+", expr)
        for name, matchers in selectors:
            assert 'fleet="$fleet"' in matchers
            assert set(re.findall(r"(\w+)[=!]", matchers)) <= known[name]
        available = set().union(*(known[name] for name, _ in selectors), re.findall(r', "(state)", ', expr))
        grouped = " ".join(re.findall(r"\b(?:by|on) \((.*?)\)", expr))
        assert set(re.findall(r"\w+", grouped)) <= available
        assert all(label in grouped for label in re.findall(r"{{(\w+)}}", target["legendFormat"]))


def test_it_opens_with_the_answer_and_no_data_is_not_green():
    assert [panel["title"] for panel in DASHBOARD["panels"]][: len(ANSWERS)] == list(ANSWERS)
    assert DASHBOARD["templating"]["list"][0]["type"] == "datasource"
    for panel in DASHBOARD["panels"][: len(ANSWERS)]:
        defaults = panel["fieldConfig"]["defaults"]
        assert defaults["noValue"] == "UNKNOWN"
        assert all(target["instant"] and not target["range"] for target in panel["targets"])
        assert panel["type"] == "table" or defaults["thresholds"]["steps"][0]["color"] == "orange"


def case(series, answers, instances=("a",)):
    inputs = [
        {"series": name.replace("{", f'{{fleet="prod",instance="{at}",'), "values": str(value)}
        for name, value in series.items()
        for at in instances
    ]
    checks = []
    for title, answer in answers.items():
        samples = answer if isinstance(answer, dict) else {"": answer}
        expected = [{"labels": f"{{{labels}}}", "value": value} for labels, value in samples.items()]
        checks.append({"expr": QUERIES[title].replace("$fleet", "prod"), "exp_samples": expected})
    return {"interval": "1m", "input_series": inputs, "promql_expr_test": checks}


def test_every_query_runs_and_is_silent_without_a_leader(tmp_path):
    need("promtool")
    well, unwell = ({title: both[at] for title, both in ANSWERS.items()} for at in (0, 1))
    ranks = {
        f'gridagent_rank_{name}{{exported_job="lm",rank="{number}"}}': value
        for name, values in {"connected": (1, 1, 0), "loss": (2, 3, 9)}.items()
        for number, value in enumerate(values)
    }
    tests = [
        case(HEALTHY | ranks, well | {"Loss": {'exported_job="lm"': 2.5}}),
        case(TROUBLED, unwell),
        case(TROUBLED, unwell, instances=("a", "b")),
        case({}, {title: {} for title in QUERIES}),
        case(HEALTHY | {"gridctl_leader{}": 0}, {title: {} for title in ANSWERS}),
    ]
    (tmp_path / "tests.yml").write_text(yaml.safe_dump({"tests": tests}))
    subprocess.run(["promtool", "test", "rules", "tests.yml"], cwd=tmp_path, check=True)
