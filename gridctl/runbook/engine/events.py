"""The engine's inputs (events) and outputs (effects), as data."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from gridctl.model.fleet import Node, Sample
from gridctl.model.plans import Call
from gridctl.model.records import RecordData
from gridctl.model.runs import Incident
from gridctl.runbook.engine.watch import Entries


@dataclass(frozen=True)
class Started:
    """A driver starts the run, or resumes an interrupted or held one.

    `accept`: an operator has seen why the run was held in its watch, and continues anyway.
    """

    who: str
    accept: bool = False


@dataclass(frozen=True)
class Observed:
    """A fresh poll of the plan's nodes, with the newest device samples of its node and its incident."""

    nodes: Mapping[str, Node]
    samples: Mapping[str, Sample] = field(default_factory=dict)
    incident: Incident | None = None


@dataclass(frozen=True)
class OpEnded:
    """An operation ended or timed out. `began` is False if the agent refused it before starting it."""

    op: str
    ok: bool
    value: Any = None
    code: str = ""
    text: str = ""
    began: bool = True


@dataclass(frozen=True)
class OpAdvanced:
    """An operation has made progress, and its agent now gives it `left_s` more."""

    op: str
    left_s: float


@dataclass(frozen=True)
class Watched:
    """Steps of the job before and after the swap."""

    before: Entries
    after: Entries
    lost: list[int] = field(default_factory=list)  #: ranks whose process is gone
    earlier: Entries = field(default_factory=dict)  #: after a rollback: all known steps before it
    is_noisy: bool = False  #: shadow steps have found that the job is not deterministic


@dataclass(frozen=True)
class WatchPending:
    """What a watch still waits for, to be reported if it times out."""

    text: str
    is_pause: bool = False  #: all ranks live and have yet to make the steps, so the deadline starts anew


@dataclass(frozen=True)
class Deadline:
    """The deadline for `token` (from `Arm`) has passed."""

    token: str


@dataclass(frozen=True)
class RollbackRequested:
    """An operator wants everything undone. `end`: aborted or rolled-back."""

    who: str
    reason: str
    end: str


@dataclass(frozen=True)
class Halted:
    """This driver must stop: the journal cannot be written, or the lease is lost."""

    code: str
    text: str


Event = (
    Started | Observed | OpEnded | OpAdvanced | Watched | WatchPending | Deadline | RollbackRequested | Halted
)


@dataclass(frozen=True)
class Record:
    """A journal record. It must be on disk before any later effect of the same list starts."""

    data: RecordData


@dataclass(frozen=True)
class Send:
    """Make `call` under the id `op`. Idempotent: the agent answers a repeat from its journal."""

    op: str
    call: Call


@dataclass(frozen=True)
class Observe:
    """Poll the plan's nodes after `after_s` seconds."""

    after_s: float = 0.0


@dataclass(frozen=True)
class Watch:
    """Wait until every rank has finished `steps` steps in the new generation, or all have ended."""

    steps: int


@dataclass(frozen=True)
class Arm:
    """Set a deadline, replacing the previous one."""

    token: str
    after_s: float


@dataclass(frozen=True)
class Postpone:
    """Like `Arm`, unless the present deadline is later."""

    token: str
    after_s: float


@dataclass(frozen=True)
class Drop:
    """Stop waiting for the calls in flight."""


@dataclass(frozen=True)
class Stop:
    """Nothing more to do for this driver: the run has ended or is held."""


Effect = Record | Send | Observe | Watch | Arm | Postpone | Drop | Stop
