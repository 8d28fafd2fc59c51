"""A site's policy, from `policy.toml`. Defaults are conservative, but still let an operator act."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from gridagent.common.toml_hints import OR_LIST, usable
from gridctl.model.cluster.name_patterns import split
from gridctl.model.display.digest import DigestPolicy
from gridctl.model.recovery.pool import PoolPolicy
from gridctl.model.recovery.proofs import ProofPolicy
from gridctl.model.recovery.protection import Protect
from gridctl.model.recovery.quorum import QuorumPolicy
from gridctl.model.security.attestation import AttestationPolicy

_DAY_S = 86_400
_Cap = Annotated[int, Meta(ge=0), usable(0, 1_000_000)]
_Count = Annotated[int, Meta(ge=1), usable(1, 1_000_000)]
_Target = Annotated[float, Meta(gt=0, lt=1)]
_Limit = Annotated[float, usable(0.001, 1_000_000_000)]
_Hours = Annotated[float, Meta(ge=0, le=24 * 30)]


class XidOverride(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A site's override of one Xid, `[xid.N]`. Omitted fields keep their built-in values."""

    reason: str  #: the experience behind the override; replaces the row's source
    severity: str | None = None  #: one of info, warning, critical or fatal
    action: str | None = None  #: one of the actions in `gridctl policy list`
    preempt: bool | None = None  #: must a running job be moved off now?
    when: str | None = None  #: when to act, e.g. "window"; "now" goes with preempt, and only with it


class Caps(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The numbers of handovers, manual or automatic, after which gridctl starts no more by itself.

    The fleet's limit is a share of its size, but at least `fleet_hour_min` (a share alone would forbid
    everything in a small fleet) and at most `fleet_hour_max` (it would bound nothing in a large one).
    """

    node_day: _Cap = 1  #: from one node in 24 hours
    rack_hour: _Cap = 2  #: per rack and hour
    nvlink_domain_hour: _Cap = 2  #: per NVLink domain and hour
    job_hour: _Cap = 2  #: per job and hour
    #: in the fleet per hour, as a share of its nodes
    fleet_hour_share: Annotated[float, Meta(ge=0, le=1)] = 0.1
    fleet_hour_min: _Cap = 4  #: the lower bound of the fleet's limit
    fleet_hour_max: _Cap = 32  #: its upper bound

    def __post_init__(self) -> None:
        if self.fleet_hour_max < self.fleet_hour_min:
            raise ValueError("caps: fleet_hour_max is below fleet_hour_min")


class Retention(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Telemetry retention, `[history]`: per second at first, then per minute, then per hour."""

    store: str = ""  #: a folder or an object storage URL; empty: beside the journal
    seconds_h: Annotated[float, Meta(gt=0), usable(0, 36_500 * 24)] = 48.0  #: hours of per-second values
    minutes_d: Annotated[float, Meta(gt=0), usable(0, 36_500)] = 90.0  #: days of per-minute values

    def __post_init__(self) -> None:
        if not 0 < self.seconds_h <= self.minutes_d * 24:
            raise ValueError("history: seconds_h must be above 0, and no longer than minutes_d")


class Slo(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Service level objectives, `[slo]`. Each target is the share of cases that must be good."""

    recover_s: _Limit = 600.0  #: from an incident's first event until its ranks have moved
    recover_target: _Target = 0.95  #: share of incidents within recover_s
    pause_ms: _Limit = 1000.0  #: how long a job pauses for a handover
    pause_target: _Target = 0.99  #: share of pauses within pause_ms
    swap_target: _Target = 0.99  #: share of started swaps that complete
    preemption_target: _Target = 0.9  #: share of judged preemptions that were true faults
    rack_latency_us: _Limit = 50.0  #: round trip within a rack
    cross_latency_us: _Limit = 200.0  #: round trip across racks


class Quarantine(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Which nodes are quarantined, and after how long that is reported as overdue, `[quarantine]`."""

    faults_30d: _Count = 3  #: this many faults make a repeat offender
    attempts_max: _Count = 2  #: attempts to return to service with the same hardware
    repair_h: Annotated[float, Meta(gt=0, le=24 * 365)] = 72.0  #: hours until a quarantine is overdue


class Drains(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What happens when somebody else drains a node that holds ranks, `[drains]`."""

    enabled: bool = True  #: answer the drain with a swap
    #: how long the drain may have to wait; by default, longer than an hourly cap lasts
    deadline_s: Annotated[float, Meta(gt=0, le=30 * _DAY_S)] = 7200.0


class Hangs(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """When a job that makes no progress counts as hung, `[hangs]`."""

    #: restart a job in which no rank has computed for so long; longer for a job that has paused longer.
    #: Default: the job's collective timeout, or 1800
    idle_s: Annotated[float, Meta(gt=0, le=30 * _DAY_S)] | None = None
    #: a rank uses a CPU, which may be an evaluation; while a GPU is at work, there is no limit
    busy_s: Annotated[float, Meta(gt=0, le=30 * _DAY_S)] = 3600.0


class Rollout(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where `auto` acts, and the rollback criteria that disarm it, `[rollout]`."""

    stage: Literal["canary", "share", "all"]  #: each includes those before it
    canary_jobs: Annotated[str, OR_LIST] = ""  #: the jobs of stage "canary": names or patterns
    share: Annotated[float, Meta(gt=0, le=1)] = 0.1  #: the share of the nodes in stage "share"
    window_swaps: Annotated[int, Meta(ge=1, le=1000)] = 20  #: the criteria count in this many latest swaps
    failed_swaps_max: _Cap = 1  #: swaps in which a step failed, or whose run was held
    pause_max_s: Annotated[float, Meta(gt=0, le=_DAY_S)] = 10.0  #: a pause above this is long
    long_pauses_max: _Cap = 1  #: swaps with a long pause
    bad_losses_max: _Cap = 0  #: swaps followed by a bad loss or gradient norm

    def __post_init__(self) -> None:
        if self.stage == "canary" and not split(self.canary_jobs):
            raise ValueError('rollout: stage "canary" needs jobs, such as canary_jobs = ["canary-*"]')


class Policy(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Rules for handovers. A misspelt name in the file is an error, not a silent default."""

    require_same_rack: bool = False  #: refuse a spare in another rack
    require_same_driver: bool = True  #: refuse a spare with another driver
    require_attestation: bool = False  #: the same as mode = "require" under [attestation]
    #: act without a person; off until a site arms it. "unattended": also where that loses steps
    auto: bool | Literal["unattended"] = False
    #: `auto` rolls back to a snapshot if that loses at most this many steps; slots may always be used
    auto_steps_lost_max: Annotated[int, usable(0, 1_000_000)] = 0
    #: a job shrinks only while no process computes the batches of more ranks than this, its own included
    shares_per_rank_max: Annotated[int, usable(1, 16)] = 2
    #: a swap of a rank with more state than this uses a hot standby, even if that costs the job more
    shadow_above_bytes: Annotated[int, usable(0, 10**15)] = 10**15
    #: a spare has this long to start the script, or longer while it advances; 0: from the ranks' start-up
    startup_s: Annotated[float, usable(0, 3600)] = 0.0
    #: state may travel through the job's own backend (NCCL), which does not encrypt
    allow_unencrypted_transport: bool = False
    #: encrypted state may go to another tenant's node, if that is attested and has the minimum versions
    allow_cross_tenant: bool = False
    #: steps after the swap that are checked against the band
    watch_steps: Annotated[int, usable(0, 10_000)] = 5
    band_steps: Annotated[int, usable(1, 10_000)] = 20  #: steps before the swap that define the band
    #: the price of a GPU-hour; 0: $2.50 is assumed
    price_usd_per_gpu_h: Annotated[float, usable(0, 10_000)] = 0.0
    plan_expiry_s: Annotated[float, usable(0.001, 30 * _DAY_S)] = 300.0  #: how long a plan can be confirmed
    #: refuse a node whose clock differs by more
    clock_skew_max_s: Annotated[float, usable(0.001, _DAY_S)] = 5.0
    xid: dict[int, XidOverride] = {}
    window_h: _Hours = 24.0  #: hours until deferred work is done, the alternative to acting now
    recovery_h: _Hours = 0.0  #: hours that a job needs after a crash; 0: the published median
    rollout: Rollout | None = None  #: without it, `auto` acts everywhere, and never disarms itself
    caps: Caps = Caps()
    history: Retention = Retention()
    slo: Slo = Slo()
    quarantine: Quarantine = Quarantine()
    drains: Drains = Drains()
    hangs: Hangs = Hangs()
    protect: list[Protect] = []
    proofs: ProofPolicy = ProofPolicy()
    pool: PoolPolicy = PoolPolicy()
    digest: DigestPolicy = DigestPolicy()
    quorum: QuorumPolicy = QuorumPolicy()
    attestation: AttestationPolicy = AttestationPolicy()

    @property
    def unattended(self) -> bool:
        return self.auto == "unattended"

    @property
    def attestation_mode(self) -> str:
        """One of off, warn and require."""
        return "require" if self.require_attestation else self.attestation.mode
