"""The exposures that the journal has opened and no node has confirmed."""

from collections.abc import Mapping
from typing import Any

import msgspec

from gridctl.model.security.exposure import STORED, Exposure


class OpenExposures:
    """`facts` is each node's last inventory."""

    def __init__(self, facts: Mapping[str, Mapping[str, Any]]) -> None:
        self._facts = facts
        #: Node -> exposure -> its chassis serial then. Another machine of that name cannot confirm it.
        self.by_node: dict[str, dict[Exposure, str]] = {}
        self.departures: dict[tuple[str, str], str] = {}  #: (run, node) -> its boot id then
        self._purged: set[tuple[str, str]] = set()

    def is_purged(self, run: str, node: str) -> bool:
        return (run, node) in self._purged

    def take(self, kind: str, data: Mapping[str, Any]) -> None:
        for one in msgspec.convert(data["exposes"], list[Exposure]) if "exposes" in data else ():
            serial = self._facts.get(one.node, {}).get("serial", "")
            self.by_node.setdefault(one.node, {}).setdefault(one, serial)
            if one.holds == STORED:
                self.departures[one.run, one.node] = data["boot_id"]
        if kind == "exposure" and data["state"] == "closed":
            gone, held = {entry["holder"] for entry in data["gone"]}, self.by_node.get(data["node"], {})
            for one in [one for one in held if one.run == data["run"] and one.holder in gone]:
                del held[one]
                if one.holds == STORED:
                    self._purged.add((one.run, one.node))
            if not held:
                self.by_node.pop(data["node"], None)
