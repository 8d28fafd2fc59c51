"""The data of an incident report, as `-f json` prints it. Times are seconds since 1970 UTC."""

import msgspec

from gridctl.model.display.digest import FaultRecord
from gridctl.model.runs import Incident, Run, TimelineEntry


class Evidence(msgspec.Struct, frozen=True, kw_only=True):
    """A finding, with its reasons and, if it came from a log, the original lines."""

    t_unix_s: float
    seq: int
    device: str
    kind: str
    severity: str
    action: str
    layer: str
    rule: str
    lines: list[str]
    raw: list[str]  #: complete log lines


class Suppressed(msgspec.Struct, frozen=True, kw_only=True):
    """A finding that was not acted on; the last of `lines` gives the reason."""

    t_unix_s: float
    seq: int
    device: str
    kind: str
    rule: str
    lines: list[str]
    raw: list[str]  #: complete log lines


class Archive(msgspec.Struct, frozen=True, kw_only=True):
    """An evidence archive."""

    t_unix_s: float
    node: str
    state: str  #: `asked`, `collected` or `failed`
    who: str
    file: str
    sha256: str
    text: str


class Decision(msgspec.Struct, frozen=True, kw_only=True):
    """A decision of the watchdog."""

    t_unix_s: float
    seq: int
    decision: str
    kind: str
    rules: list[str]
    why: list[str]


class Option(msgspec.Struct, frozen=True, kw_only=True):
    """An alternative action and its expected cost."""

    action: str
    gpu_h: float
    usd: float | None
    rejected: str  #: why it was not taken; "" if it was
    parts: list[str]


class Choice(msgspec.Struct, frozen=True, kw_only=True):
    """The recommended action, as assessed at the time."""

    t_unix_s: float
    seq: int
    action: str
    wanted: str
    automatic: bool
    uncertain: bool
    p_24h: float
    basis: str
    why: list[str]
    options: list[Option]


class Gate(msgspec.Struct, frozen=True, kw_only=True):
    """The confirmation of a run."""

    t_unix_s: float
    who: str
    how: str
    reason: str
    plan: str
    run: str


class Planned(msgspec.Struct, frozen=True, kw_only=True):
    """A plan, and the run that applied it."""

    id: str
    t_unix_s: float
    who: str
    what: str
    run: str  #: "" if it was never applied
    pause_s: float
    comparison: list[str]
    accepted: list[str]  #: blockers that the planner warned of
    notes: list[str]


class Cut(msgspec.Struct, frozen=True, kw_only=True):
    """A cutover: the pause in which ranks moved to other processes."""

    run: str
    outcome: str
    boundary_step: int
    back_to_step: int | None = None  #: where the ranks went on, if they returned to a snapshot
    epoch: int
    pause_s: float  #: from the first rank pausing to the first rank resuming
    from_unix_s: float
    to_unix_s: float
    state_bytes: int
    parts_ms: dict[str, float]
    digests: dict[str, dict[str, str]]  #: rank -> part of its state -> SHA-256
    key_ids: dict[str, str]  #: rank -> IDs of the keys that encrypted its state
    attestation: dict[str, str]  #: target node -> the verdict on its quotes in this run
    step_s_before: float | None
    step_s_after: float | None
    ranks: int  #: ranks that waited
    gpus: int  #: of those ranks, as the view `handovers` counts them


class Phase(msgspec.Struct, frozen=True, kw_only=True):
    """A handover phase, and when the first and the last process reported it."""

    run: str
    phase: str
    first_unix_s: float
    last_unix_s: float
    told: int


class Times(msgspec.Struct, frozen=True, kw_only=True):
    """Durations; None if the stage was not reached."""

    detect_s: float | None = None  #: from the first log line, or the stall, to the first finding
    decide_s: float | None = None  #: from there to the first decision
    act_s: float | None = None  #: from there to the start of the first run
    resolve_s: float | None = None  #: from the same moment to the end of the last completed run
    pause_s: float | None = None  #: total over all handovers
    stood_s: float | None = None  #: for a stalled job, the sum of `stalled_s` over the report's `faults`


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """The cost of the ranks' waiting; `usd` only if a price is known."""

    gpu_h: float  #: of the pause or, if the job stalled, of the whole stall
    how: str
    usd: float | None
    usd_per_gpu_h: float | None


class Loss(msgspec.Struct, frozen=True, kw_only=True):
    """A step near the boundary, averaged over the ranks that reported it."""

    step: int
    side: str  #: before or after
    loss: float | None
    step_s: float | None


class Earlier(msgspec.Struct, frozen=True, kw_only=True):
    """An earlier incident of the same node."""

    incident: str
    kind: str
    opened_unix_s: float


class FollowUp(msgspec.Struct, frozen=True, kw_only=True):
    """A task that is still open according to the journal."""

    what: str
    command: str = ""


class Series(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a plot: (seconds since 1970, value), in order."""

    name: str
    points: list[tuple[float, float]]


class Plot(msgspec.Struct, frozen=True, kw_only=True):
    """Telemetry around the event. `missing` is why there is none, which implies nothing about the node."""

    title: str
    unit: str
    series: list[Series] = []
    left_out: int = 0  #: series omitted for lack of room
    missing: str = ""


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """The node's attributes at the time; "" means unknown."""

    rack: str = ""
    node_class: str = ""
    driver: str = ""
    gpu_model: str = ""
    serial: str = ""
    devices: dict[str, dict[str, str]] = {}  #: device -> its uuid, serial, pci and name, where known


class IncidentReport(msgspec.Struct, frozen=True, kw_only=True):
    """The whole report. `first_seq`, `last_seq` and `last_hash` identify its source records."""

    report: int = 1  #: format version
    summary: list[str]  #: five sentences: what failed, the effect, what was done, the cost, what is left
    incident: Incident
    node: Facts
    times: Times
    cost: Cost | None
    faults: list[FaultRecord] = []  #: the records of its faults, as in the digest
    evidence: list[Evidence]
    archives: list[Archive]
    suppressed: list[Suppressed]
    decisions: list[Decision]
    choices: list[Choice]
    plans: list[Planned]
    gates: list[Gate]
    runs: list[Run]
    phases: list[Phase]
    cuts: list[Cut]
    losses: list[Loss]
    earlier: list[Earlier]
    follow_ups: list[FollowUp]
    timeline: list[TimelineEntry]
    marks: list[tuple[float, str]]  #: events marked on the plots
    plots: list[Plot]
    unread: int  #: malformed records of the incident
    first_seq: int
    last_seq: int
    last_hash: str
