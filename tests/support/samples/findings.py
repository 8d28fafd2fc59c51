"""Findings and histories for the tests of risk."""

from typing import Any

from hypothesis import strategies as st

from gridctl.assess.forecast import NodeHistory
from gridctl.assess.rates import FleetHistory, base_of, tables
from gridctl.model.health.findings import SEVERITIES, Finding

KNOWN = tables()
BASE = base_of(KNOWN, FleetHistory())


def finding(kind: str, **more: Any) -> Finding:
    base: dict[str, Any] = {
        "t_unix_s": 0.0,
        "node": "n1",
        "device": "gpu:3",
        "kind": kind,
        "severity": "warning",
        "why": [f"{kind} was seen"],
        "rule": kind,
        "layer": "device",
        "fault": "node",
    }
    return Finding(**{**base, **more})


KINDS = [*KNOWN.signals, "gpu_lost", "mmu_fault", "row_remap_failure", "something_else"]
FINDINGS = st.lists(
    st.builds(
        finding,
        st.sampled_from(KINDS),
        device=st.sampled_from(["node", "gpu:0", "gpu:3", "nic:mlx5_0/1"]),
        severity=st.sampled_from(SEVERITIES),
        preempt_job=st.booleans(),
        fault=st.sampled_from(
            ["node", "app", "fabric", "driver", "config", "environment", "monitor", "unknown"]
        ),
        when=st.sampled_from(["none", "now", "after_job", "window"]),
        action=st.sampled_from(["observe", "evacuate_and_reset_gpu", "evacuate_and_reboot"]),
    ),
    max_size=6,
)
HISTORIES = st.builds(
    NodeHistory,
    watched_h=st.floats(0, 20_000),
    faults=st.integers(0, 20),
    repaired_h_ago=st.none() | st.floats(0, 2000),
)
