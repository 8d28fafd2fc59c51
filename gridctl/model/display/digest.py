"""The digest: what failed in a period, how it was handled, and what is left for a person."""

import re

import msgspec

#: Outcomes. "ended": the job was cancelled, or went on by itself.
RUNNING, RECOVERED, GAVE_UP, ENDED = "running", "recovered", "gave-up", "ended"
#: The job was started again, and its script failed before it got further.
FAILED_AGAIN = "failed-again"


class DigestPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When the morning digest is sent under auto = "unattended", `[digest]`."""

    at: str = "08:00"  #: by the controller's local time; "": never

    def __post_init__(self) -> None:
        if not re.fullmatch(r"|([01]?[0-9]|2[0-3]):[0-5][0-9]", self.at):
            raise ValueError('digest: at must be a time of day such as "08:00", or "" for no digest')


class Entry(msgspec.Struct, kw_only=True):
    """A fault of a job and its recovery, or an automatic swap."""

    t_unix_s: float
    incident: str
    job: str
    node: str
    what: str  #: what failed, or why ranks were moved
    outcome: str = RUNNING  #: of a swap: "recovered" if it is done, "gave-up" if it failed
    rung: str = ""  #: the last that was tried; outside the ladder, the runbook
    stalled_s: float | None = None  #: None: unknown. Of a swap: its pause
    steps_lost: int | None = None  #: None: unknown
    person: str = ""  #: who confirmed a run of it, or intervened in one


class Waiting(msgspec.Struct, frozen=True, kw_only=True):
    """An open incident that gridctl does not handle."""

    t_unix_s: float
    incident: str
    severity: str
    title: str
    why: str = ""  #: why gridctl has left it to a person, if it tried
    acked_by: str = ""


class NodeOut(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is out of service."""

    node: str
    state: str  #: quarantined, unreachable or cordoned
    why: str


class Digest(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/digest. `waiting` and `nodes_out` are as of now, whatever the period."""

    since_unix_s: float
    until_unix_s: float
    summary: str
    waiting: list[Waiting] = []
    faults: list[Entry] = []
    swaps: list[Entry] = []
    nodes_out: list[NodeOut] = []
    skipped_steps: dict[str, list[int]] = {}  #: by job, which is thereby not bit-identical
