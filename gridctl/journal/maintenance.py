"""Fold the journal's audit records into maintenances and quarantines."""

import msgspec
from msgspec.structs import replace

from gridctl.model.health.node_tests import FAILED, SLOW, NodeResult
from gridctl.model.maintenance import Maintenance, MaintenanceEntry, QuarantineCase
from gridctl.model.plans import Gate
from gridctl.model.records import Audit, MaintenanceAudit, NodePhaseAudit, PoolAudit, QuarantineAudit
from gridctl.model.recovery.pool import Slot


def quarantine_record(case: QuarantineCase, state: str, text: str, who: str) -> QuarantineAudit:
    """Return the audit record of a quarantine's new state."""
    stored = None if state == "released" else msgspec.to_builtins(case)
    record = QuarantineAudit(what="quarantine", node=case.node, state=state, text=text, who=who, case=stored)
    return replace(record, incident=case.incidents[0])


class MaintenanceRecords:
    """The state that a controller needs to continue another's maintenances and quarantines."""

    def __init__(self) -> None:
        self.maintenances: dict[str, Maintenance] = {}
        self.cases: dict[str, QuarantineCase] = {}
        self.released_unix_s: dict[str, float] = {}  #: by node: when it last came out of quarantine
        self.pool_since_unix_s = 0.0  #: since when the pool is refilled; 0: it is not
        self.pool_slots: dict[str, list[Slot]] = {}  #: by node
        self.pool_tests: dict[str, tuple[float, str]] = {}  #: by node: when its last test began, and its id
        self.tests: dict[str, NodeResult] = {}  #: by node: its last node test

    def tested(self, node: str) -> str:
        """Return the verdict of a node's last test, and why; "" if it has had none."""
        result = self.tests.get(node)
        return f"{result.verdict}: {result.why}" if result else ""

    def failed_since(self, t_unix_s: float) -> set[str]:
        """Return the nodes that have failed a node test since then, and have not been released."""
        failed = (
            result for result in self.tests.values() if result.verdict == FAILED and not result.is_shared
        )
        return {r.node for r in failed if r.t_unix_s > max(t_unix_s, self.released_unix_s.get(r.node, 0.0))}

    def slow_since(self, t_unix_s: float) -> set[str]:
        """Return the nodes that a node test has found slow since then."""
        return {r.node for r in self.tests.values() if r.verdict == SLOW and r.t_unix_s > t_unix_s}

    def take(self, audit: Audit, t_unix_s: float) -> None:
        """Fold in one audit record."""
        if audit.tested:
            result = msgspec.convert(audit.tested, NodeResult)
            self.tests[result.node] = result
        match audit:
            case MaintenanceAudit() if audit.maintenance is not None:
                self.maintenances[audit.id] = msgspec.convert(audit.maintenance, Maintenance)
            case MaintenanceAudit():
                current = self.maintenances[audit.id]
                gate = current.gate or msgspec.convert(audit.gate, Gate | None)
                entries = [*msgspec.convert(audit.adopted or [], list[MaintenanceEntry]), *current.entries]
                self.maintenances[current.id] = replace(
                    current, state=audit.state, why=audit.why, gate=gate, entries=entries
                )
            case NodePhaseAudit():
                entries = self.maintenances[audit.id].entries
                at = [entry.node for entry in entries].index(audit.node)
                now = msgspec.convert(audit.visit, MaintenanceEntry)
                entries[at] = replace(now, entered=[*entries[at].entered, (now.phase, now.at_unix_s)])
            case QuarantineAudit() if audit.case:
                self.cases[audit.node] = msgspec.convert(audit.case, QuarantineCase)
            case QuarantineAudit():
                del self.cases[audit.node]
                self.released_unix_s[audit.node] = t_unix_s
            case PoolAudit() if audit.state in ("on", "off"):
                self.pool_since_unix_s = t_unix_s if audit.state == "on" else 0.0
                self.pool_slots.clear()  # nobody has followed who uses the GPUs meanwhile
            case PoolAudit() if audit.slots is not None:
                self.pool_slots[audit.node] = msgspec.convert(audit.slots, list[Slot])
            case PoolAudit() if audit.test is not None:
                self.pool_tests[audit.node] = t_unix_s, audit.test
