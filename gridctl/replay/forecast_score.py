"""Score the daily forecasts implied by a replay's output against the recording's ground truth.

Like `gridctl risk --skill` on a journal, but outcomes come from the ground truth, detected or not.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from gridagent.wire import StreamRecord
from gridctl.assess.brier_score import ForecastOutcome
from gridctl.assess.fault_history import DAY_S, FaultFields, hindcast
from gridctl.assess.rates import Tables
from gridctl.model.health.findings import WatchedNode
from gridctl.model.health.truth import Truth

#: Note actions that a journal would record as an operator's uncordon.
_UNCORDON_ACTIONS = ("undrain", "maintenance_end")
#: Each node and day takes a forecast, however few records there are.
NODE_DAYS_MAX = 100_000
DAYS_MAX = 3660


class ForecastScorer:
    """Collects the records and output lines of a replay."""

    def __init__(self, known: Tables, nodes: Iterable[WatchedNode]) -> None:
        self._known = known
        self.warnings: list[str] = []  #: complete after `outcomes`
        self._gpus = {node.name: node.gpus for node in nodes}
        self._entries = [
            FaultFields(t_unix_s=0.0, kind="audit", data={"node": name, "t_unix_s": 0.0})
            for name in self._gpus
        ]

    def record(self, record: StreamRecord) -> None:
        """Consume a record; only operators' notes about a node are used."""
        if record.kind == "note" and record.v.get("action") in _UNCORDON_ACTIONS:
            data = {"what": "uncordon", "node": record.node, "t_unix_s": record.t_unix_s}
            self._entries.append(FaultFields(t_unix_s=record.t_unix_s, kind="audit", data=data))

    def line(self, line: Mapping[str, Any]) -> None:
        """Consume a line as `gridctl replay` prints it."""
        if line["type"] in ("finding", "verdict", "decision") and line["node"]:
            data = {"layer": "", "fault": "", **line, "t_unix_s": line["t"]}
            kind = "decision" if line["type"] == "decision" else "finding"
            self._entries.append(FaultFields(t_unix_s=line["t"], kind=kind, data=data))

    def outcomes(self, truth: Truth) -> list[ForecastOutcome]:
        """Return every forecast with its outcome; none for a recording shorter than two days.

        Forecasts are per node, so a fault that spans several nodes (a job, a location) counts for none.
        """
        times_s = [entry.t_unix_s for entry in self._entries]
        days = int((max(times_s, default=0.0) - min(times_s, default=0.0)) / DAY_S)
        nodes = len({entry.data["node"] for entry in self._entries})
        if days > DAYS_MAX or (days > 1 and days * nodes > NODE_DAYS_MAX):
            self.warnings.append(
                f"forecasts are not scored: {nodes:,} nodes over {days:,} days exceed the limit of "
                f"{NODE_DAYS_MAX:,} node-days or {DAYS_MAX:,} days"
            )
            return []
        faults: dict[str, list[tuple[float, str]]] = {}
        for fault in truth.faults:
            if len(members := fault.members()) == 1:
                faults.setdefault(members[0], []).append((fault.t, self._known.class_of(fault.kind)))

        def faults_between(node: str, from_s: float, until_s: float) -> set[str]:
            return {class_name for t, class_name in faults.get(node, ()) if from_s < t <= until_s}

        return list(hindcast(self._entries, self._known, self._gpus, faults_between))
