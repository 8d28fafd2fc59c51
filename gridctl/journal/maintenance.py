"""Fold the journal's audit records into maintenances and quarantines.

what = maintenance  {"id", "state", "text"}; planned: "maintenance"; confirmed: "gate"; running: "adopted"
what = visit        {"id", "node", "state", "visit"}
what = quarantine   {"node", "state": entered|attempt|overdue|released, "case": None once released}
what = pool         {"node", "state", "text"}; on, off: of the fleet; test: "test"; where they change: "slots"
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from gridctl.model.maintenance import Maintenance, MaintenanceEntry, QuarantineCase
from gridctl.model.plans import Gate
from gridctl.model.recovery.pool import Slot


class MaintenanceRecords:
    """The state that a controller needs to continue another's maintenances and quarantines."""

    def __init__(self) -> None:
        self.maintenances: dict[str, Maintenance] = {}
        self.cases: dict[str, QuarantineCase] = {}
        self.released_unix_s: dict[str, float] = {}  #: by node: when it last came out of quarantine
        self.pool_since_unix_s = 0.0  #: since when the pool is refilled; 0: it is not
        self.pool_slots: dict[str, list[Slot]] = {}  #: by node
        self.pool_tests: dict[str, tuple[float, str]] = {}  #: by node: when its last test began, and its id

    def take(self, data: dict[str, Any], t_unix_s: float) -> None:
        """Fold in one audit record."""
        match data.get("what"):
            case "maintenance" if "maintenance" in data:
                self.maintenances[data["id"]] = msgspec.convert(data["maintenance"], Maintenance)
            case "maintenance":
                current = self.maintenances[data["id"]]
                gate = current.gate or msgspec.convert(data.get("gate"), Gate | None)
                entries = [
                    *msgspec.convert(data.get("adopted", []), list[MaintenanceEntry]),
                    *current.entries,
                ]
                self.maintenances[current.id] = replace(
                    current, state=data["state"], why=data["why"], gate=gate, entries=entries
                )
            case "visit":
                entries = self.maintenances[data["id"]].entries
                at = [entry.node for entry in entries].index(data["node"])
                now = msgspec.convert(data["visit"], MaintenanceEntry)
                entries[at] = replace(now, entered=[*entries[at].entered, (now.phase, now.at_unix_s)])
            case "quarantine" if data["case"]:
                self.cases[data["node"]] = msgspec.convert(data["case"], QuarantineCase)
            case "quarantine":
                del self.cases[data["node"]]
                self.released_unix_s[data["node"]] = t_unix_s
            case "pool" if data["state"] in ("on", "off"):
                self.pool_since_unix_s = t_unix_s if data["state"] == "on" else 0.0
                self.pool_slots.clear()  # nobody has followed who uses the GPUs meanwhile
            case "pool" if "slots" in data:
                self.pool_slots[data["node"]] = msgspec.convert(data["slots"], list[Slot])
            case "pool" if "test" in data:
                self.pool_tests[data["node"]] = t_unix_s, data["test"]
