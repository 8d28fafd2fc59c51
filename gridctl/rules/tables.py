"""Load the detection policy: the meaning of Xids, recovery actions and device metrics, and the thresholds.

The tables are stored next to this file, with the source of every row. An Xid without a row is reported as
`unknown_xid` and never moves a job.
"""

from functools import cache
from typing import Any, TypeVar

import msgspec

from gridagent.wire.losses import SpikeLimits
from gridctl.common.package_data import package_text, package_toml
from gridctl.errors import ConfigError
from gridctl.model.health.findings import SEVERITIES
from gridctl.model.policy import XidOverride

PREEMPT = ("yes", "no", "if-fatal")
TESTS = ("at_least", "at_most", "mask", "below_max", "rises", "rate")
WHEN = ("none", "now", "after_job", "after_restart", "window", "before_admission")


class PolicyRow(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The columns that all tables share: severity, action, urgency and source."""

    severity: str
    action: str
    preempt: str  #: "yes" is a decisive signal; "if-fatal" is one if the driver's line says Fatal
    when: str
    source: str

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES or self.preempt not in PREEMPT or self.when not in WHEN:
            raise ValueError(f"invalid severity, preempt or when in {self}")


class Rule(PolicyRow, frozen=True, kw_only=True):
    """The conclusion of one rule. `meaning` describes it."""

    rule: str
    kind: str
    meaning: str
    fault: str


class XidRow(PolicyRow, frozen=True, kw_only=True):
    """What one Xid number means."""

    xid: int
    kind: str
    meaning: str
    fault: str


class RecoveryRow(PolicyRow, frozen=True, kw_only=True):
    """What one value of NVML field 230 (also reported by Xid 154) means."""

    value: int
    name: str


class DeviceRow(PolicyRow, frozen=True, kw_only=True):
    """What a metric of a device means when it is set ("level") or goes up ("rise")."""

    metric: str
    change: str
    kind: str
    meaning: str
    fault: str


class LevelRow(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rule for a value that matters only if it persists: in `count` of the last `of` samples.

    `test`: "at_least", "at_most" and "mask" compare with `value`; "below_max" with the metric of the same
    name plus "_max"; "rate" compares a counter's increase per second with `value`; "rises" requires `count`
    increases by whole steps of `value` within `window_s`. With `load_pct`, only samples with at least that
    utilisation count.
    """

    rule: str
    device: str  #: the kind of device: the part of its name before the colon
    metric: str
    test: str
    value: float
    load_pct: float
    count: int
    of: int
    window_s: float
    kind: str
    layer: str
    meaning: str
    fault: str
    severity: str
    action: str
    when: str
    source: str

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES or self.when not in WHEN or self.test not in TESTS:
            raise ValueError(f"invalid severity, when or test in {self}")
        if not 1 <= self.count <= self.of <= 32:
            raise ValueError(f"expected 1 <= count <= of <= 32 in {self}")


class SourceRow(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A rule for a source's report about itself. Rows with the same end are ordered by rising severity.

    `record`: "log" (the line starts with `says`, or ends with `ends`) or "note" (both are states). `from`:
    the source, or "*". The rule fires after `count` matches within `window_s`; without `ends` it is over at
    once.
    """

    rule: str
    record: str
    from_: str = msgspec.field(name="from")
    says: str
    ends: str
    count: int
    window_s: float
    kind: str
    layer: str
    meaning: str
    fault: str
    severity: str
    action: str
    when: str
    source: str

    def __post_init__(self) -> None:
        if self.severity not in SEVERITIES or self.when not in WHEN or self.record not in ("log", "note"):
            raise ValueError(f"invalid severity, when or record in {self}")
        if not self.says or not 1 <= self.count <= 32:
            raise ValueError(f"expected a non-empty says and 1 <= count <= 32 in {self}")


class Heartbeat(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a node counts as unmonitored, and when as failed."""

    silent_s: float
    phi: float
    intervals_min: int
    spread_min_share: float
    observers: int
    misses: int
    gone_s: float


class Blindness(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a listed device that returns no values counts as unmonitored."""

    node_samples: int
    device_samples: int
    absent_s: float


class Late(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a kernel line arrives too late to act on it alone."""

    decisive_max_s: float


class Boot(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Grace periods around a reboot."""

    grace_s: float
    planned_s: float


class SharedFate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When the same finding on several nodes has one cause."""

    nodes: int
    window_s: float
    silent_share: float
    return_s: float


class HangThresholds(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a training job counts as not making progress."""

    hang_min_s: float
    gone_min_s: float
    pauses_min: int
    pause_longer: float
    phi: float
    steps_min: int
    spread_min_share: float
    nan_steps: int
    busy_util_pct: float


class BreakerLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How many evictions are allowed."""

    fleet_nodes: int
    fleet_share: float
    fleet_window_s: float
    group_nodes: int
    group_window_s: float


class Chain(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When an Xid counts as the consequence of another one."""

    window_s: float
    burst_gap_s: float


class TwoLayers(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When findings of two layers belong together."""

    window_s: float


class CorrectedRate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When corrected memory errors come too often."""

    watch_per_s: float
    critical_per_s: float
    load_util_pct: float
    samples: int
    of: int
    clear_samples: int


class Straggler(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a rank holds the others of its job back."""

    z: float
    share: float
    min_s: float
    samples: int
    of: int
    start_steps: int
    ranks_min: int
    share_max: float
    special_step: float


class SharedCause(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When findings of several devices or nodes have a common external cause."""

    nodes: int
    gpu_share: float
    alone_s: float
    driver_window_s: float
    driver_chance: float
    rail_nodes: int


class Grouping(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When incidents share a cause."""

    nodes: int
    together_s: float
    near_s: float
    supply_s: float
    chain_s: float


class PcieStreamLimits(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When corrected PCIe errors are a lasting stream."""

    minutes: int
    errors: int
    window_s: float


class MemoryTrend(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When main memory is about to run out."""

    samples: int
    every_s: float
    left_s: float
    share: float


class Thresholds(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The contents of thresholds.toml."""

    heartbeat: Heartbeat
    chain: Chain
    two_layers: TwoLayers
    ecc_corrected_rate: CorrectedRate
    blind: Blindness
    late: Late
    boot: Boot
    shared_fate: SharedFate
    breaker: BreakerLimits
    progress: HangThresholds
    straggler: Straggler
    loss_spike: SpikeLimits
    shared_cause: SharedCause
    grouping: Grouping
    pcie_stream: PcieStreamLimits
    memory_trend: MemoryTrend


class DetectPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The whole detection policy. `xids` is keyed by number, `recovery` by value, `devices` by metric."""

    xids: dict[int, XidRow]
    recovery: dict[int, RecoveryRow]
    devices: dict[str, DeviceRow]
    thresholds: Thresholds
    levels: dict[str, list[LevelRow]] = {}  #: by kind of device
    sources: list[SourceRow] = []
    overrides: dict[int, XidOverride] = {}  #: the site's overrides, already merged into `xids`


_R = TypeVar("_R", bound=msgspec.Struct)

_UNKNOWN = XidRow(
    xid=-1,
    kind="unknown_xid",
    meaning="unknown Xid",
    fault="unknown",
    severity="warning",
    action="manual_review",
    preempt="no",
    when="none",
    source="an unknown Xid is reported but never moves a job",
)


def xid_row(policy: DetectPolicy, xid: int) -> XidRow:
    """Return the row of an Xid, or the default for unknown Xids."""
    return policy.xids.get(xid) or msgspec.structs.replace(_UNKNOWN, xid=xid)


def override_fields(override: XidOverride, when: str) -> dict[str, str]:
    """Return the fields that an override replaces. Setting `preempt` also adjusts `when`, unless given."""
    words = {"severity": override.severity, "action": override.action, "when": override.when}
    fields = {name: word for name, word in words.items() if word is not None}
    if override.preempt is not None:
        fields["preempt"] = "yes" if override.preempt else "no"
        if override.preempt:
            fields.setdefault("when", "now")
        elif when == "now":
            fields.setdefault("when", "after_job")
    return fields


def site_source(override: XidOverride) -> str:
    """Return the `source` text of an override."""
    return f"policy.toml: {override.reason}"


def parse_table(text: str, row: type[_R], name: str) -> list[_R]:
    """Parse a tab-separated table with a header. Raises `ConfigError` with the line number."""
    heading, *lines = text.splitlines()
    rows = []
    for number, line in enumerate(lines, start=2):
        try:
            cells: dict[str, Any] = dict(zip(heading.split("\t"), line.split("\t"), strict=True))
            rows.append(msgspec.convert(cells, row, strict=False))
        except (ValueError, msgspec.ValidationError) as error:
            raise ConfigError(f"{name}, line {number}: {error}") from None
    return rows


@cache
def builtin() -> DetectPolicy:
    """Return the policy that ships with gridctl."""
    return DetectPolicy(
        xids={row.xid: row for row in parse_table(package_text("rules/xid.tsv"), XidRow, "xid.tsv")},
        recovery={
            row.value: row
            for row in parse_table(package_text("rules/recovery.tsv"), RecoveryRow, "recovery.tsv")
        },
        devices={
            row.metric: row for row in parse_table(package_text("rules/device.tsv"), DeviceRow, "device.tsv")
        },
        thresholds=package_toml("rules/thresholds.toml", Thresholds),
        sources=parse_table(package_text("rules/sources.tsv"), SourceRow, "sources.tsv"),
        levels=_levels(parse_table(package_text("rules/levels.tsv"), LevelRow, "levels.tsv")),
    )


def _levels(rows: list[LevelRow]) -> dict[str, list[LevelRow]]:
    levels: dict[str, list[LevelRow]] = {}
    for row in rows:
        levels.setdefault(row.device, []).append(row)
    return levels
