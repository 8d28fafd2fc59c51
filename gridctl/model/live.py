"""What a console shows of a fleet: a row for each node and job, and what changed since the line before.

GET /v1/live tells it, a line a second: the first is whole, every other one has only what changed. What
changes with every second and is known without being told (how old an answer is) is in no row: a fleet at rest
costs an empty line.
"""

from operator import attrgetter

import msgspec

from gridctl.model.fleet import Spare
from gridctl.model.runs import Run

#: A GPU's letter by the worst that is found on it, and what it is while nobody hears of it.
LETTERS = {"": ".", "info": "i", "warning": "w", "critical": "c", "fatal": "f", "blind": "?"}


class NodeRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """One node. Lists have an entry for each GPU, in order; None where it was not told."""

    name: str
    rack: str = ""
    state: str = "unknown"  #: ready, cordoned, quarantined, unreachable, or unknown: not asked yet
    verdict: str = "unknown"  #: healthy, suspect, faulty, blind, or unknown: nothing is watched there
    why: str = ""  #: the weightiest reason for state or verdict
    incident: str = ""  #: the open one about it
    gpus: int = 0
    devices: str = ""  #: `LETTERS`, one a GPU
    temp_c: list[int | None] = []
    power_w: list[int | None] = []
    util_pct: list[int | None] = []
    ranks: list[str] = []  #: "job/rank", of those at work here
    spare: str = ""  #: the state of the spare that waits here
    risk: int | None = None  #: index, 0 to 100; None: not assessed
    p_24h: float | None = None  #: of a fault within 24 h
    basis: str = ""  #: what `p_24h` rests on: "base rate" or more
    step_s: float = 0.0  #: the slowest rank's median
    frozen: list[str] = []  #: scopes
    driver: str = ""
    skew_s: float = 0.0  #: of its clock, rounded to 0.1
    silent_since_unix_s: float = 0.0  #: since when it does not answer; 0: it does
    stale_since_unix_s: float = 0.0  #: since when its GPUs tell nothing; 0: they do


class Figures(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What changes of a node at work with every second, as in `NodeRow`: a quarter of its bytes."""

    name: str
    temp_c: list[int | None]
    power_w: list[int | None]
    util_pct: list[int | None]
    step_s: float


#: All of a row but its figures.
steady = attrgetter(
    "name", *(name for name in NodeRow.__struct_fields__ if name not in Figures.__struct_fields__)
)


class Saved(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A checkpoint of `step` steps."""

    job: str
    step: int
    path: str
    t_unix_s: float
    bytes: int | None = None
    state: str = "told"  #: by the script that wrote it; else as in `gridctl checkpoint ls`


class JobRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One job. Its ranks one by one are asked for when somebody looks at it."""

    name: str
    state: str  #: training, standing, finished, incomplete
    world_size: int
    ranks: int  #: as many are at work
    epoch: int
    step: int
    step_s: float = 0.0  #: the slowest rank's median
    loss: float | None = None  #: the newest that a rank told
    nodes: list[str] = []
    missing: list[str] = []  #: ranks that are not at work, "3:lost"
    saved: Saved | None = None  #: its newest checkpoint


class IncidentRow(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One incident, open, or closed within the last day."""

    id: str
    state: str
    kind: str
    node: str
    title: str
    severity: str = ""  #: the worst finding's
    job: str = ""
    opened_unix_s: float = 0.0
    closed_unix_s: float = 0.0
    acked_by: str = ""
    assigned_to: str = ""
    decision: str = ""  #: what ought to be done
    plan: str = ""  #: the newest
    run: str = ""  #: the newest


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """The controller itself."""

    fleet: str
    pid: int
    version: str
    mode: str  #: acting or read-only
    why_read_only: str = ""
    holder: str = ""
    lease: bool = False
    journal_seq: int = 0


class Live(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line. None: as it was before."""

    t_unix_s: float
    whole: bool = False  #: all that was told before is void
    health: Health | None = None
    nodes: list[NodeRow] = []  #: new or changed
    figures: list[Figures] = []  #: of nodes of which nothing else has changed
    gone: list[str] = []  #: nodes that the fleet has no more
    jobs: list[JobRow] | None = None
    spares: list[Spare] | None = None
    incidents: list[IncidentRow] | None = None
    runs: list[Run] | None = None  #: those that have not ended, and the newest that have, with their steps
