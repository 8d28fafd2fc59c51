"""A site's policy, from `policy.toml`. Defaults are conservative, but still let an operator act."""

import msgspec


class XidOverride(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A site's override of one Xid, `[xid.N]`. Omitted fields keep their built-in values."""

    reason: str  #: the experience behind the override; replaces the row's source
    severity: str | None = None
    action: str | None = None
    preempt: bool | None = None  #: must a running job be moved off now?
    when: str | None = None


class Caps(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The numbers of handovers, manual or automatic, after which gridctl starts no more by itself.

    The fleet's limit is a share of its size, but at least `fleet_hour_min` (a share alone would forbid
    everything in a small fleet) and at most `fleet_hour_max` (it would bound nothing in a large one).
    """

    node_day: int = 1
    rack_hour: int = 2
    nvlink_domain_hour: int = 2
    job_hour: int = 2
    fleet_hour_share: float = 0.1
    fleet_hour_min: int = 4
    fleet_hour_max: int = 32

    def __post_init__(self) -> None:
        counts = (self.node_day, self.rack_hour, self.nvlink_domain_hour, self.job_hour, self.fleet_hour_min)
        if min(counts) < 0 or not 0 <= self.fleet_hour_share <= 1:
            raise ValueError("caps must be 0 or more, and fleet_hour_share from 0 to 1")
        if self.fleet_hour_max < self.fleet_hour_min:
            raise ValueError("caps: fleet_hour_max is below fleet_hour_min")


class Retention(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Telemetry retention, `[history]`: per second at first, then per minute, then per hour."""

    store: str = ""  #: a folder or an object storage URL; empty: beside the journal
    seconds_h: float = 48.0
    minutes_d: float = 90.0

    def __post_init__(self) -> None:
        if not 0 < self.seconds_h <= self.minutes_d * 24:
            raise ValueError("history: seconds_h must be above 0, and no longer than minutes_d")


class Slo(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Service level objectives, `[slo]`. Each target is the share of cases that must be good."""

    recover_s: float = 600.0  #: from an incident's first event until its ranks have moved
    recover_target: float = 0.95
    pause_ms: float = 1000.0  #: how long a job pauses for a handover
    pause_target: float = 0.99
    swap_target: float = 0.99  #: share of started swaps that complete
    preemption_target: float = 0.9  #: share of judged preemptions that were true faults
    rack_latency_us: float = 50.0  #: round trip within a rack
    cross_latency_us: float = 200.0

    def __post_init__(self) -> None:
        targets = (self.recover_target, self.pause_target, self.swap_target, self.preemption_target)
        limits = (self.recover_s, self.pause_ms, self.rack_latency_us, self.cross_latency_us)
        if not all(0 < target < 1 for target in targets) or min(limits) <= 0:
            raise ValueError("slo: targets must be between 0 and 1, and limits above 0")


class Quarantine(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which nodes are quarantined, and after how long that is reported as overdue, `[quarantine]`."""

    faults_30d: int = 3  #: this many faults make a repeat offender
    attempts_max: int = 2  #: attempts to return to service with the same hardware
    repair_h: float = 72.0

    def __post_init__(self) -> None:
        if min(self.faults_30d, self.attempts_max) < 1 or not 0 < self.repair_h <= 24 * 365:
            raise ValueError("quarantine: counts must be 1 or more, and repair_h above 0 and at most a year")


class Policy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rules for handovers. A misspelt name in the file is an error, not a silent default."""

    require_same_rack: bool = False
    require_same_driver: bool = True
    require_attestation: bool = False
    auto: bool = False  #: act without a person; off until a site arms it
    auto_steps_lost_max: int = 0  #: `auto` rolls back to a snapshot if that loses at most this many steps
    shadow_above_bytes: int = 128_000_000  #: a swap of a rank with more state than this uses a hot standby
    watch_steps: int = 5  #: steps after the swap that are checked against the band
    band_steps: int = 20  #: steps before the swap that define the band
    price_usd_per_gpu_h: float = 0.0  #: 0: no costs in money are shown
    plan_expiry_s: float = 300.0
    clock_skew_max_s: float = 5.0
    xid: dict[int, XidOverride] = {}
    window_h: float = 24.0  #: hours until deferred work is done, the alternative to acting now
    recovery_h: float = 0.0  #: hours that a job needs after a crash; 0: the published median
    caps: Caps = Caps()
    history: Retention = Retention()
    slo: Slo = Slo()
    quarantine: Quarantine = Quarantine()

    def __post_init__(self) -> None:
        if not 0 <= self.window_h <= 24 * 30 or not 0 <= self.recovery_h <= 24 * 30:
            raise ValueError("window_h and recovery_h must be from 0 to 720 hours")
