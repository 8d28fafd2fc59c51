"""Fold the journal into the drains that wait for ranks to leave. Pure.

audit  {"what": "drain-wait", "state": begun|expired|vacated|lifted, "node", "scheduler", "incident",
       "reason", "text"}
note   {"incident", "withdrawn_plan", "text"}
"""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from gridctl.model.cluster.drains import DRAIN_WAIT, Drain


class WaitingDrains:
    """The drains that have not ended, oldest first."""

    def __init__(self) -> None:
        self.by_node: dict[str, Drain] = {}
        self.withdrawn: dict[str, str] = {}  #: plan -> the refusal to apply it

    def take(self, kind: str, data: Mapping[str, Any], t_unix_s: float) -> None:
        if kind == "note" and "withdrawn_plan" in data:
            self.withdrawn[data["withdrawn_plan"]] = data["text"]
        if kind != "audit" or data.get("what") != DRAIN_WAIT:
            return
        node = data["node"]
        if data["state"] == "begun":
            self.by_node[node] = Drain(
                node=node,
                scheduler=data["scheduler"],
                incident=data["incident"],
                title=data["reason"],
                since_unix_s=t_unix_s,
            )
        elif (drain := self.by_node.pop(node, None)) and data["state"] == "expired":
            self.by_node[node] = replace(drain, expired=True)
