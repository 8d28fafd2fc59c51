"""Maintenance and quarantine: nodes that are taken out on purpose, and their way back."""

from typing import Annotated, Literal

import msgspec

from gridctl.model.plans import Gate

#: What is done to a node: `renew` of its agent.toml; a reboot; a person's work, who says when it is done, and
#: of a replacement the serials must show it; nothing but the test; into quarantine.
Work = Literal["command", "reboot", "repair", "replace", "none", "evict"]
#: A visit in one of these counts against the limits. Before them it is "waiting".
OUT = ("leaving", "draining", "working", "testing", "returning", "reopening")
#: A maintenance in one of these has been confirmed and has not ended.
ACTIVE = ("scheduled", "running", "paused", "ending")
#: Kinds of the incidents that ask for a person, and that no finding or plan joins.
TICKETS = ("quarantine", "quarantine_overdue", "maintenance")

SECONDS_MAX = 366 * 86400
Seconds = Annotated[float, msgspec.Meta(ge=0, le=SECONDS_MAX)]
Limit = Annotated[int, msgspec.Meta(ge=1)]
#: "chassis" or a device -> what tells it from all others.
Hardware = dict[str, str]


class Terms(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What somebody wants of a maintenance."""

    nodes: str = ""
    window: str = ""
    work: Work = "command"
    max_parallel: Limit = 1
    per_rack: Limit = 1
    work_s: Seconds = 900.0  #: expected for a node, without its soak
    soak_s: Seconds = 600.0
    checkpoint_age_s: Seconds = 3600.0  #: a job with no newer one is not touched; 0: none is needed
    deferred: bool = True  #: what the watchdog has put off is taken along

    @property
    def visit_s(self) -> float:
        return max(1.0, self.work_s + self.soak_s)


class Visit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One node's part in it."""

    node: str
    rack: str = ""
    work: Work = "command"
    renews: bool = False  #: before a deferred reboot the site's command runs, which was asked for too
    jobs: list[str] = []
    incident: str = ""  #: whose deferred decision has brought it here
    at_unix_s: float = (
        0.0  #: expected begin; 0: not expected in this window. Later: since when it is in `phase`
    )
    #: waiting, those of `OUT`, and the ends: renewed, left (as it was, but for ranks that moved), quarantined
    phase: str = "waiting"
    why: str = ""
    # As it was found:
    cordoned: bool = False
    hardware: Hardware = {}
    parks: list[list[int]] = []  #: the GPUs of each process that its agent is to park anew
    allocations: list[str] = []  #: Slurm's jobs that had ranks or spares on it
    pooled: bool = False  #: a job of its own held its spares


class Maintenance(msgspec.Struct, frozen=True, kw_only=True):
    """`digest` covers the terms, the window and the visits as they were planned."""

    id: str
    terms: Terms
    start_unix_s: float
    end_unix_s: float
    visits: list[Visit]
    notes: list[str] = []
    replaces: str = ""
    digest: str = ""
    state: str = "planned"  #: those of `ACTIVE`; done: all are renewed; ended: not all
    why: str = ""
    gate: Gate | None = None


class Case(msgspec.Struct, frozen=True, kw_only=True):
    """A node in quarantine."""

    node: str
    reason: str
    since_unix_s: float
    due_unix_s: float
    hardware: Hardware
    incidents: list[str]  #: its ticket, and that of its being overdue
    attempts: int = 0  #: to return with this hardware
    test: str = ""  #: the maintenance that is its last attempt


class UpkeepWish(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """POST /v1/maintain/VERB and /v1/quarantine/VERB"""

    id: str = ""
    node: str = ""
    terms: Terms = Terms()
    gate: Gate = Gate(who="")
