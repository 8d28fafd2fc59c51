"""Render a Prometheus configuration that scrapes the controllers, and the agents that they list.

The alert rules and the Grafana dashboard go with it.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from gridctl.common.package_data import package_text
from gridctl.deploy.grafana import DASHBOARD_FILE, dashboard

RULES_FILE = "gridctl.rules.yml"


def files(controllers: Sequence[str], trust: Path) -> dict[str, str]:
    """Return file name -> text. `controllers` are HOST:PORT; `trust` is a folder from `gridctl grant`."""

    def tls() -> dict[str, Any]:
        names = {"ca_file": "ca.crt", "cert_file": "operator.crt", "key_file": "operator.key"}
        return {"tls_config": {key: str(trust / name) for key, name in names.items()}}

    targets = {
        "gridctl": {"static_configs": [{"targets": list(controllers)}]},
        "gridagent": {
            "http_sd_configs": [{"url": f"https://{at}/v1/targets", **tls()} for at in controllers]
        },
    }
    jobs = [
        {"job_name": job, "scrape_interval": "15s", "scheme": "https", **tls(), **found}
        for job, found in targets.items()
    ]
    return {
        RULES_FILE: package_text(f"deploy/{RULES_FILE}"),
        DASHBOARD_FILE: dashboard(),
        "gridctl.prometheus.yml": yaml.safe_dump(
            {"rule_files": [RULES_FILE], "scrape_configs": jobs}, sort_keys=False
        ),
    }
