"""A job's protection: `[[protect]]` of policy.toml, what is wanted for a job, and what it lacks."""

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec

from gridagent.common import duration
from gridagent.common.toml_hints import OR_LIST
from gridagent.wire import Cadence, Schedule
from gridctl.model.cluster.name_patterns import matches, split
from gridctl.model.fleet import Spare
from gridctl.model.recovery.budget import DEFAULT_BUDGET, RESTART_FROM_SLOTS, KillLoss, Overhead, parse_budget
from gridctl.model.recovery.proofs import Proved
from gridctl.model.recovery.sizes import SmallerSpan, smaller_text

#: The kind of incident that is open while a job lacks some of its protection.
PROTECTION_LOST = "protection_lost"
CHECKPOINTS, SNAPSHOTS, SPARE = "checkpoints", "snapshots", "spare"
#: The runbook that sets each. Checkpoints come first: without one, a job has nothing to restart from.
RUNBOOK_OF = {CHECKPOINTS: "checkpoint", SNAPSHOTS: "replicate"}
ADVISED: Literal["advised"] = "advised"
#: In place of a level: the highest that is shown to work, and from which the job can gain.
AUTO = "auto"
_INTERVAL_MAX = 10**9


class Interval(msgspec.Struct, frozen=True):
    """A number of steps or a time. Neither: never."""

    steps: int = 0
    time_s: float = 0.0


def parse_interval(key: str, written: int | str) -> Interval | Literal["advised"]:
    """Return the meaning of a value in `[[protect]]`. Raises `ValueError`."""
    text = str(written).strip()
    if text == ADVISED:
        return ADVISED
    if text == "off" or written is False:
        return Interval()
    try:
        found = Interval(int(text)) if text.isdecimal() else Interval(0, float(duration.parse_s(text)))
        if max(found.steps, found.time_s) <= _INTERVAL_MAX:
            return found
    except ValueError:
        pass
    raise ValueError(
        f'{key} must be a number of steps, a time like "5m", "advised" or "off", not {text!a:.40}'
    )


class Protect(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`[[protect]]` of policy.toml: defaults for the jobs for which no operator has set anything."""

    jobs: Annotated[str, OR_LIST] = "*"  #: names or patterns
    #: as `gridctl launch --protect`, which overrides it; read from the job's own folder when the job starts
    level: Literal["auto", "restart", "checkpoint", "live"] = "auto"
    snapshots: bool | int | str = ""  #: a number of steps, a time, "advised" or "off"; "": as `auto` has it
    checkpoints: bool | int | str = ""  #: the same, for checkpoints
    #: how many GB the checkpoints of a launched job may take in its folder, unless `checkpoints` is set; 0: a
    #: quarter of the free space, and at most 50 in a home directory
    checkpoint_space_gb: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    #: the share of the training time that all protection together may take, such as "1%"; "off": no budget;
    #: "": "1%" with auto = "unattended"
    overhead: bool | float | str = ""
    #: how long a job may train without some of its protection before an incident opens
    grace_s: Annotated[float, msgspec.Meta(gt=0, le=30 * 86400)] = 120.0
    #: "nan": roll back only weights that are not finite; "page": also a loss that stays high; "skip": as
    #: "page", and skip the batch if it happens again; "off": never roll back
    divergence: Literal["nan", "page", "skip", "off"] = "nan"
    skips_max: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 8  #: how many steps a job may skip in all

    def __post_init__(self) -> None:
        if not split(self.jobs):
            raise ValueError('jobs needs a name or a pattern, such as "llm-*"')
        for what in RUNBOOK_OF:
            self.interval(what)
        self.budget(armed=False)

    def budget(self, *, armed: bool) -> float:
        """Return `overhead` as a share; 0: there is no budget. `armed`: the job recovers unattended."""
        if self.overhead == "":
            return DEFAULT_BUDGET if armed else 0.0
        return parse_budget(self.overhead)

    def interval(self, what: str) -> Interval | Literal["advised"] | None:
        """Return the interval of snapshots or checkpoints; None if the table leaves it out."""
        written = getattr(self, what)
        return None if written == "" else parse_interval(what, written)


def table_for(tables: Iterable[Protect], job: str) -> Protect:
    """Return the first table that matches a job's name, or else an empty one."""
    return next((table for table in tables if matches(table.jobs, job)), Protect())


#: What a run of `replicate` or `checkpoint` sets.
Setting = Cadence | Schedule


class Wanted(msgspec.Struct, frozen=True):
    """The snapshots or checkpoints that a job should take."""

    value: Setting | Interval | Literal["advised"]  #: a `Setting` is an operator's
    by: str  #: the operator, or the part of the policy
    budget: float = 0.0  #: see `Protect.budget`; an operator's setting has none


class JobProtection(msgspec.Struct, frozen=True, kw_only=True):
    """GET /v1/protection has one for each running job that gridctl can protect."""

    job: str
    wanted: dict[str, str] = {}  #: snapshots or checkpoints -> how often, and who says so
    missing: dict[str, str] = {}  #: snapshots, checkpoints or spare -> why, and what to do
    usable_spares: int | None = None  #: None: the spares have not been compared with its ranks yet
    unusable_spares: dict[str, str] = {}  #: node -> why the job cannot use a spare that is parked there
    proved: Proved | None = None  #: None: it has no shadow steps
    preemption: str = ""  #: why its grace time is too short
    overhead: Overhead | None = None  #: None: its ranks have not measured it
    kill_loss: KillLoss | None = None  #: None: a kill takes it back to a checkpoint, or ends it
    smaller: list[SmallerSpan] = []  #: in the last week

    def facts(self) -> list[tuple[str, str]]:
        """Return labels and texts for a job's page."""
        found = []
        if self.overhead:
            found.append(("protection costs", self.overhead.text))
        if self.kill_loss:
            text = self.kill_loss.text
            if self.proved and self.kill_loss.source not in (*self.proved.rungs, RESTART_FROM_SLOTS):
                text += (
                    ". That recovery is not proved; if it fails, the job restarts from its last checkpoint"
                )
            found.append(("a kill would lose", text))
        if self.smaller:
            found.append(("ran smaller", smaller_text(self.smaller)))
        found += [(f"{what} wanted", text) for what, text in self.wanted.items()]
        if self.usable_spares or self.unusable_spares:
            why = next((f"; {why}" for why in self.unusable_spares.values()), "")
            found.append(("usable spares", f"{self.usable_spares}{why}"))
        if self.proved:
            found.append(("proved", ", ".join(self.proved.rungs) or "nothing"))
            if self.proved.why_not:
                found.append(("not proved", self.proved.why_not))
        if self.preemption:
            found.append(("grace time", self.preemption))
        return found + [(f"NO {what}", why) for what, why in self.missing.items()]


def with_reasons(spares: Iterable[Spare], jobs: Iterable[JobProtection]) -> list[Spare]:
    """Add to each parked spare why a job that has no usable spare cannot use it."""
    whys = {
        node: f"not for {job.job}: {why}"
        for job in jobs
        if not job.usable_spares  # the reasons are by node, so another spare there may be usable
        for node, why in job.unusable_spares.items()
    }
    return [
        msgspec.structs.replace(one, why=one.why or whys.get(one.node, "")) if one.state == "parked" else one
        for one in spares
    ]
