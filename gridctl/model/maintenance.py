"""Maintenance and quarantine: nodes taken out of service on purpose, and their return."""

from typing import Annotated, Literal

import msgspec

from gridagent.wire import Owner
from gridctl.model.cluster.drains import NODE_DRAINED
from gridctl.model.plans import Gate
from gridctl.model.recovery.protection import PROTECTION_LOST
from gridctl.model.recovery.quorum import LEFT_OUT, QUORUM_LOST
from gridctl.model.recovery.rollout import AUTO_DISARMED
from gridctl.model.security.attestation import ATTESTATION_FAILED

#: The work on a node. command: `renew` from its agent.toml; repair, replace: done by a person, who reports
#: completion (a replacement must show in the serials); none: only the test; evict: quarantine.
Work = Literal["command", "reboot", "repair", "replace", "none", "evict"]
#: Phases in which a node counts against the limits. Before them it is "waiting".
OUT = ("leaving", "draining", "working", "testing", "returning", "reopening")
#: States of a maintenance that is confirmed and has not ended.
ACTIVE = ("scheduled", "running", "paused", "ending")
#: Verb -> (states in which it is allowed, resulting state).
TRANSITIONS = {
    "pause": (("scheduled", "running"), "paused"),
    "resume": (("paused",), "scheduled"),
    "cancel": (("scheduled", "running", "paused"), "ending"),
}
#: Kinds of incident that are no fault of a node. The watchdog attaches no finding or plan to them.
TICKETS = (
    "quarantine",
    "quarantine_overdue",
    "not_purged",
    "maintenance",
    AUTO_DISARMED,
    ATTESTATION_FAILED,
    NODE_DRAINED,
    LEFT_OUT,
    QUORUM_LOST,
    PROTECTION_LOST,
)

SECONDS_MAX = 366 * 86400
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]
Limit = Annotated[int, msgspec.Meta(ge=1)]
#: "chassis" or a device -> its unique identifier.
Hardware = dict[str, str]


class Terms(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The requested settings of a maintenance."""

    nodes: str = ""
    window: str = ""
    work: Work = "command"
    max_parallel: Limit = 1
    per_rack: Limit = 1
    work_s: Seconds = 900.0  #: expected time per node, excluding the soak
    soak_s: Seconds = 600.0
    checkpoint_age_s: Seconds = 3600.0  #: a job without a newer one is not touched; 0: none is needed
    deferred: bool = True  #: include the actions that the watchdog deferred

    @property
    def per_node_s(self) -> float:
        return max(1.0, self.work_s + self.soak_s)


class MaintenanceSwap(msgspec.Struct, frozen=True, kw_only=True):
    """A swap that a maintenance has started. `state` and `identity` are its run's."""

    run: str
    job: str
    targets: list[str]
    state: str
    identity: str = ""


class MaintenanceEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One node's part of a maintenance."""

    node: str
    rack: str = ""
    work: Work = "command"
    renews: bool = False  #: the site's command was requested too, and runs before a deferred reboot
    jobs: list[str] = []
    ranks: int = 0  #: each needs a spare
    shrinks: bool = False  #: spares are too few, so its jobs restart on fewer nodes
    incident: str = ""  #: the incident whose deferred decision added this node
    at_unix_s: float = 0.0  #: expected start; 0: not in this window. Once started: when it entered `phase`
    #: waiting, one of `OUT`, or final: `renewed` (serviced), left (unchanged but for moved ranks),
    #: quarantined
    phase: str = "waiting"
    why: str = ""
    blocked: bool = False  #: it cannot start as things are; `why` says why
    entered: list[tuple[str, float]] = []  #: each phase so far, with the Unix time when it began
    swaps: list[MaintenanceSwap] = []  #: not stored: looked up for each answer about one maintenance
    # The node's state before the maintenance:
    cordoned: bool = False
    hardware: Hardware = {}
    parks: list[list[int]] = []  #: the GPUs of each spare that its agent must park again
    park_owners: list[Owner | None] = []  #: as whom, in the same order
    allocations: list[str] = []  #: Slurm jobs that had ranks or spares on the node
    pods: list[str] = []  #: the UIDs of its training pods
    pooled: bool = False  #: its spares ran in a dedicated Slurm job

    @property
    def awaits_person(self) -> bool:
        """Whether it waits for its manual work to be marked as done."""
        return self.phase == "working" and self.work in ("repair", "replace")


class Maintenance(msgspec.Struct, frozen=True, kw_only=True):
    """A maintenance. `digest` covers the terms, the window and `entries` as they were planned."""

    id: str
    terms: Terms
    start_unix_s: float
    end_unix_s: float
    entries: list[MaintenanceEntry] = msgspec.field(name="visits")
    notes: list[str] = []
    replaces: str = ""
    digest: str = ""
    state: str = "planned"  #: one of `ACTIVE`; done: all nodes were serviced; ended: not all were
    why: str = ""
    gate: Gate | None = None

    @property
    def only_node(self) -> str:
        """The name of its node if it has one, which then confirms it as its id does; else ""."""
        return self.entries[0].node if len(self.entries) == 1 else ""

    @property
    def actor(self) -> str:
        """The name under which its actions are journaled; "" until it is confirmed."""
        return f"{self.gate.who}/{self.id}" if self.gate else ""

    @property
    def untouched(self) -> set[str]:
        """The nodes that nothing was done to."""
        return {entry.node for entry in self.entries if entry.phase in ("waiting", "left")}


class QuarantineCase(msgspec.Struct, frozen=True, kw_only=True):
    """A node in quarantine."""

    node: str
    reason: str
    since_unix_s: float
    due_unix_s: float
    hardware: Hardware
    incidents: list[str]  #: its ticket, and the ticket for being overdue
    attempts: int = 0  #: attempts to return to service with this hardware
    test: str = ""  #: the maintenance of its last attempt
    purged: bool = False  #: it has confirmed that no snapshot, key or process is left
    why_not_purged: str = ""


class MaintenanceRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/maintain/VERB and /v1/quarantine/VERB"""

    id: str = ""
    node: str = ""
    terms: Terms = Terms()
    gate: Gate = Gate(who="")
