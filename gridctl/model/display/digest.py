"""The digest: what failed in a period, how it was handled, and what is left for a person."""

import re

import msgspec

from gridctl.model.fleet import join_names
from gridctl.model.recovery.remarks import Remarks
from gridctl.model.recovery.sizes import SmallerSpan
from gridctl.model.runbooks import RESTART
from gridctl.model.runs import Run

#: Outcomes. "ended": the job was cancelled, or went on by itself.
RUNNING, RECOVERED, GAVE_UP, ENDED = "running", "recovered", "gave-up", "ended"
#: The job was started again, and its script failed before it got further.
FAILED_AGAIN = "failed-again"
#: The job was started again, and its script has not resumed from the checkpoint that it had saved.
BEGAN_AGAIN = "began-again"
#: The heading of every list of `Repair`s.
AWAITING_REPAIR = "Nodes that await repair (`gridctl fix NODE` says what to do)"


class DigestPolicy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When the morning digest is sent under auto = "unattended", `[digest]`."""

    at: str = "08:00"  #: by the controller's local time; "": never

    def __post_init__(self) -> None:
        if not re.fullmatch(r"|([01]?[0-9]|2[0-3]):[0-5][0-9]", self.at):
            raise ValueError('digest: at must be a time of day such as "08:00", or "" for no digest')


#: Begins the text of a slowdown that was a silence.
CUT_SHORT = "it was stopped while it stood still"


class FaultRecord(msgspec.Struct, kw_only=True):
    """The record of a fault and its recovery, or of an automatic swap. `journal/handling.py` derives it."""

    t_unix_s: float
    incident: str
    job: str
    node: str
    what: str  #: what failed, or why ranks were moved
    outcome: str = RUNNING  #: of a swap: "recovered" if it is done, "gave-up" if it failed
    rung: str = ""  #: the last that was tried; outside the ladder, the runbook
    stalled_s: float | None = None  #: None: unknown. Of a swap: its pause
    #: From the fault until the job was back at the step that it had reached. None: unknown, or not yet
    lost_s: float | None = None
    steps_lost: int | None = None  #: None: unknown
    person: str = ""  #: who confirmed a run of it, or intervened in one
    run: str = ""  #: the run after which the job went on
    gpus: int | None = None  #: those of the job, which all waited; on CPU a rank counts as one
    is_node_fault: bool = False  #: the watchdog gave up a node for it, so `gridctl ask mtbf` counts it
    has_first_step: bool = False  #: of a restart: `stalled_s` lasts until the job's first step
    lost_nodes: list[str] = []  #: those that went silent, or whose dead ranks were replaced; sorted
    repeats: str = ""  #: as in `Run`; "": no step was repeated
    repeats_text: str = ""
    is_comparing: bool = False  #: likewise
    is_taken_up: bool = True  #: a recovery has begun. Until then, `what` may lack the cause

    def with_repeats(self, run: Run | None) -> "FaultRecord":
        """Return a copy with what the repeated steps of its run have shown, if the run is known."""
        if run is None:
            return self
        return msgspec.structs.replace(
            self, repeats=run.repeats, repeats_text=run.repeats_text, is_comparing=run.is_comparing
        )

    @property
    def extent(self) -> str:
        """The words for a loss on several nodes, since `what` names only the first; otherwise ""."""
        return f"ranks were lost on {join_names(self.lost_nodes)}" if len(self.lost_nodes) > 1 else ""

    @property
    def least_lost_s(self) -> float | None:
        """`lost_s`, or else the stall, which is part of it."""
        return self.stalled_s if self.lost_s is None else self.lost_s

    @property
    def may_have_lost_more(self) -> bool:
        """Whether `least_lost_s` lacks a start-up, or steps that were repeated."""
        has_unknown_steps = self.rung == RESTART and self.stalled_s is not None and self.steps_lost is None
        return self.lost_s is None and (self.lacks_startup or has_unknown_steps or bool(self.steps_lost))

    @property
    def lacks_startup(self) -> bool:
        """Whether `stalled_s` ends when the restarted processes began, because no step was seen."""
        return self.rung == RESTART and self.stalled_s is not None and not self.has_first_step


class Waiting(msgspec.Struct, frozen=True, kw_only=True):
    """An open incident that gridctl does not handle."""

    t_unix_s: float
    incident: str
    severity: str
    title: str
    why: str = ""  #: why gridctl has left it to a person, if it tried
    acked_by: str = ""
    is_suspicion: bool = False  #: its job is silent or has a high loss, which may well be meant
    silent_unix_s: float = 0.0  #: since when its job has been silent, if that is the suspicion


class NodeOut(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is out of service."""

    node: str
    state: str  #: quarantined, unreachable or cordoned
    why: str


class Repair(msgspec.Struct, frozen=True, kw_only=True):
    """A node that is out of service after a fault, although the fault's incident is closed."""

    t_unix_s: float  #: when the incident opened
    node: str
    incident: str
    title: str


class Digest(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/digest. `waiting`, `repairs` and `nodes_out` are as of now, whatever the period."""

    since_unix_s: float
    until_unix_s: float
    summary: str
    waiting: list[Waiting] = []
    repairs: list[Repair] = []
    faults: list[FaultRecord] = []  #: those that stalled a job, or made it leave a node
    other_faults: list[FaultRecord] = []  #: faults of nodes that did neither
    swaps: list[FaultRecord] = []  #: a swap for a node's fault is in `faults` too
    slowdowns: list[
        FaultRecord
    ] = []  #: those that are over; `lost_s` is what each has cost once it was found
    nodes_out: list[NodeOut] = []
    skipped_steps: dict[str, list[int]] = {}  #: by job, which is thereby not bit-identical
    smaller: list[SmallerSpan] = []  #: by job, and then by time
    remarks: dict[str, Remarks] = {}  #: by job: its doubtful recoveries, and its divergence
