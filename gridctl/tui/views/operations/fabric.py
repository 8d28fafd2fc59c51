"""The paths between nodes, and which nodes have only one."""

from operator import attrgetter
from typing import Any

from gridctl.actions.fabric import paths
from gridctl.client.api import Client
from gridctl.model.cluster.fabric import Fabric, FabricQuery, bandwidth_text, latency_text
from gridctl.tui.data.times import utc
from gridctl.tui.views.operations.base import DetailedList, column

_TONES = {
    "down": "bad",
    "degraded": "warn",
    "single": "warn",
    "unknown": "blind",
    "up": "good",
    "redundant": "good",
}
_STATE = column("state", 10, tone=lambda row: _TONES.get(row.state, "blind"))


class _FabricList(DetailedList):
    command, neighbours, refresh_s = "gridctl fabric paths", ("fabric", "paths"), 30.0

    def fetch(self, client: Client) -> Fabric:
        return paths(client, FabricQuery())

    def warnings(self, answer: Fabric) -> list[str]:
        return [f"{label}: {text}" for label, text in answer.facts()[answer.passed :]]


class FabricView(_FabricList):
    """Each node's redundancy, worst first."""

    name, kind = "fabric", "network"
    none = "No nodes yet: `gridctl enroll NAME` adds one."
    key = attrgetter("node")
    shown = (
        column("node", 14),
        _STATE,
        column("addresses", 26, lambda n: " ".join(n.addresses), share=1),
        column("why", 24, share=2),
    )

    def rows_of(self, answer: Fabric) -> list[Any]:
        return sorted(answer.nodes, key=lambda node: list(_TONES).index(node.state))


class PathsView(_FabricList):
    """Each path as it was last measured, worst first."""

    name = "paths"
    none = "The fleet has fewer than two nodes."
    key = staticmethod(lambda path: f"{path.node} {path.peer} {path.number}")
    shown = (
        column("node", 10),
        column("peer", 10),
        column("remote", 15),
        _STATE,
        column("bandwidth", 13, attrgetter("bytes_per_s"), text=bandwidth_text),
        column("rtt", 9, attrgetter("rtt_us"), text=latency_text),
        column("slo", 7, attrgetter("slo_us"), text=latency_text),
        column("why", 16, share=1),
        column("marks", 8),
        column("congested", 10, text={True: "yes", False: "no", None: "unknown"}.get),
        column("microbursts", 12),
        column("checked", 20, attrgetter("t_unix_s"), text=lambda at: utc(at) if at else "-"),
    )

    def rows_of(self, answer: Fabric) -> list[Any]:
        return answer.paths
