"""The exposures that the journal has opened and no node has confirmed."""

from collections.abc import Mapping

import msgspec

from gridctl.model.records import ExposureRecord, FactsRecord, RecordData, given
from gridctl.model.security.exposure import STORED, Exposure


class OpenExposures:
    """`facts` is each node's last inventory."""

    def __init__(self, facts: Mapping[str, FactsRecord]) -> None:
        self._facts = facts
        #: Node -> exposure -> its chassis serial then. Another machine of that name cannot confirm it.
        self.by_node: dict[str, dict[Exposure, str]] = {}
        self.departures: dict[tuple[str, str], str] = {}  #: (run, node) -> its boot id then
        self._purged: set[tuple[str, str]] = set()

    def is_purged(self, run: str, node: str) -> bool:
        return (run, node) in self._purged

    def take(self, record: RecordData) -> None:
        for one in msgspec.convert(record.exposes, list[Exposure]) if record.exposes else ():
            facts = self._facts.get(one.node)
            self.by_node.setdefault(one.node, {}).setdefault(one, (facts.serial or "") if facts else "")
            if one.holds == STORED:
                self.departures[one.run, one.node] = given(record.boot_id)
        if isinstance(record, ExposureRecord) and record.state == "closed":
            node = given(record.node)
            gone, held = {entry["holder"] for entry in given(record.gone)}, self.by_node.get(node, {})
            for one in [one for one in held if one.run == record.run and one.holder in gone]:
                del held[one]
                if one.holds == STORED:
                    self._purged.add((one.run, one.node))
            if not held:
                self.by_node.pop(node, None)
