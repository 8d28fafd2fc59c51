"""promtool runs every alert rule: it fires on its fault, and on no healthy fleet."""

import re
import subprocess
from pathlib import Path
from typing import Any

import yaml

from gridctl.control.api.metrics import METRICS
from gridctl.deploy.prometheus import RULES_FILE, files
from support.programs import need

RULES = files([], Path())[RULES_FILE]
#: Alert -> a series, its value when all is well ("_": absent), and in the fault.
CASES = {
    "ControllerDown": ('up{job="gridctl"}', "1", "0"),
    "NoLeader": ('gridctl_leader{instance="a"}', "1", "0"),
    "ControllerRestarting": ("gridctl_start_time_seconds", "1", "1+60"),
    "ControllerProblem": ('gridctl_problem{part="journal"}', "0", "1"),
    "ControllerBehind": ("gridctl_lag_seconds", "0", "9"),
    "ControllerDiskLow": ("gridctl_home_free_bytes", "2e9", "1e9"),
    "NotificationsLate": ("gridctl_notifications_late", "0", "1"),
    "CertificateExpiring": ('gridctl_certificate_expiry_time_seconds{certificate="issuer"}', "2e6", "1e6"),
    "NodeUnreachable": ("gridctl_node_reachable", "1", "0"),
    "NodeUnmonitored": ('gridctl_node_verdict{verdict="blind"}', "_", "1"),
    "NodeFaulty": ('gridctl_node_verdict{verdict="faulty"}', "_", "1"),
    "NodeDiskLow": ("gridctl_node_disk_low", "0", "1"),
    "NodeCertificateExpiring": ("gridctl_node_certificate_expiry_time_seconds", "8e5", "4e5"),
    "VersionSkew": ('gridctl_agents{version="2"}', "_", "1"),
    "JobStalled": ('gridctl_job_state{state="standing"}', "_", "1"),
    "NoSpare": ('gridctl_spares{state="parked"}', "1", "0"),
    "RunNeedsOperator": ('gridctl_runs{state="held"}', "0", "1"),
    "IncidentUnacknowledged": ('gridctl_incidents_open{acknowledged="no"}', "0", "1"),
    "LeftFrozen": ("gridctl_frozen_scopes", "0", "1"),
}
HEALTHY = {series: well for series, well, _ in CASES.values()} | {
    'gridctl_leader{instance="b"}': "0",
    'gridctl_info{version="1"}': "1",
    'gridctl_agents{version="1"}': "9",
    'gridctl_job_state{state="training"}': "1",
    'gridctl_node_verdict{verdict="healthy"}': "1",
    'gridctl_runs{state="done"}': "3",
    'gridctl_certificate_expiry_time_seconds{certificate="operator"}': "8e5",  # renewed at 10 days
}


def case(series: dict[str, str], *firing: str) -> dict[str, Any]:
    check = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "24h",
        "exp_samples": [{"labels": f'{{alertname="Gridctl{name}"}}', "value": 1} for name in firing],
    }
    inputs = [{"series": name, "values": f"{value}x510"} for name, value in series.items()]
    return {"interval": "3m", "input_series": inputs, "promql_expr_test": [check]}


def test_each_fault_fires_its_alert_alone(tmp_path: Path) -> None:
    need("promtool")
    assert set(re.findall(r"alert: Gridctl(\w+)", RULES)) == {*CASES, "NotScraped"}
    tests = [case(HEALTHY), case({}, "NotScraped")]
    tests += [case(HEALTHY | {series: bad}, name) for name, (series, _, bad) in CASES.items()]
    (tmp_path / RULES_FILE).write_text(RULES)
    suite = {"rule_files": [RULES_FILE], "evaluation_interval": "12h", "tests": tests}
    (tmp_path / "tests.yml").write_text(yaml.safe_dump(suite))
    subprocess.run(["promtool", "check", "rules", RULES_FILE], cwd=tmp_path, check=True)
    subprocess.run(["promtool", "test", "rules", "tests.yml"], cwd=tmp_path, check=True)


def test_rules_and_guide_name_the_metrics_that_exist() -> None:
    assert set(re.findall(r"gridctl_(\w+)", RULES)) <= set(METRICS)
    table = (Path(__file__).parents[3] / "docs/reference/metrics.md").read_text()
    assert set(re.findall(r"`gridctl_(\w+)", table)) == set(METRICS)
