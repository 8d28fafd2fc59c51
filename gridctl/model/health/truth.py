"""The ground truth of a recording, stored beside it as `NAME.truth.json`."""

import msgspec


class Fault(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One fault. It starts at `t`; a perfect watchdog could have detected it at `decisive_t`."""

    t: float
    node: str = ""  #: "": see `nodes`
    device: str = ""
    kind: str
    fault: str
    preempt_job: bool
    decisive_t: float
    also: list[str] = []  #: other kinds that also count as correct
    nodes: list[str] = []  #: for a fault that affects many nodes
    pci: str = ""
    preempt_from: float | None = None  #: the earliest defensible preemption
    any_kind: bool = False  #: any preemption counts as having found it
    group_cap: bool | int = False  #: a cap holds some of its nodes back
    until_t: float | None = None  #: when it was repaired; None: never
    signal: str = ""  #: "streamed" (a log line reports it) or "polled" (values, silence)
    cause: str = ""  #: the simulator's fault class that generated it
    note: str = ""

    def members(self) -> list[str]:
        """Return the affected nodes."""
        return self.nodes or [self.node]


class Counts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The expected totals for a recording; None means unspecified."""

    incidents: int | None = None
    evictions: int | None = None
    incidents_max: int | None = None
    evictions_max: int | None = None


class Noise(msgspec.Struct, frozen=True, kw_only=True):
    """An event that must not cause a preemption: its class, node and time."""

    t: float
    node: str
    cause: str


class Truth(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a truth file. Unknown fields are ignored."""

    faults: list[Fault] = []
    must_not_preempt: list[str] = []
    counts: Counts = Counts()
    noise: list[Noise] = []
