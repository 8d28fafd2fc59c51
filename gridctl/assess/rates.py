"""Fault rates by class: priors, updated with the fleet's own history.

A class's rate has a gamma prior whose spread is the published one between fleets; counts are Poisson, so
the rate after `n` faults in `x` GPU-years is gamma again, with shape `a + n` and rate `b + x`.
"""

import functools
import math
from collections.abc import Mapping

import msgspec

from gridctl.assess.costs import After, Priors, Repeat, priors
from gridctl.common.package_data import package_text
from gridctl.errors import ConfigError
from gridctl.rules.tables import parse_table

HOURS_PER_YEAR = 8766.0
#: Assumed for a node whose GPU count is unknown.
GPUS_PER_NODE = 8
#: A class whose `coverage` is at most this counts as having no precursor.
COVERAGE_MIN = 0.05
#: Ranges run from the 5th to the 95th percentile: this many standard deviations to either side.
_Z90 = 1.6449
BASES = ("published", "derived", "guess")


class FaultClass(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A row of classes.tsv. Rates are per 1000 GPU-years, with the 90 % range between fleets.

    `coverage` is the share of these faults that some signal precedes by hours.
    """

    name: str
    low: float
    central: float
    high: float
    coverage_low: float
    coverage: float
    coverage_high: float
    coverage_basis: str
    kinds: str  #: the finding kinds in this class, separated by spaces
    source: str

    def __post_init__(self) -> None:
        if not 0 < self.low < self.central < self.high < math.inf:
            raise ValueError(f"{self.name}: low, central and high must be positive and increasing")
        if not 0 <= self.coverage_low <= self.coverage <= self.coverage_high <= 1:
            raise ValueError(f"{self.name}: coverage must be between 0 and 1, and within its range")
        if self.coverage_basis not in BASES:
            raise ValueError(f"{self.name}: {self.coverage_basis!r} is not one of {', '.join(BASES)}")

    @property
    def foreseeable(self) -> bool:
        """Return whether the class has a known precursor."""
        return self.coverage > COVERAGE_MIN


class Signal(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A row of signals.tsv: a finding kind that precedes faults of a class."""

    kind: str
    class_name: str
    false_per_node_day: float  #: how often it appears on a node that stays healthy
    basis: str
    source: str

    def __post_init__(self) -> None:
        if not 0 < self.false_per_node_day < 1 or self.basis not in BASES:
            raise ValueError(
                f"{self.kind}: false_per_node_day must be between 0 and 1, basis one of {', '.join(BASES)}"
            )


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """How often a signal was seen in this fleet, and how often its fault followed within a day."""

    seen: int = 0
    followed: int = 0


class Repeated(msgspec.Struct, frozen=True, kw_only=True):
    """Exposure and faults of repaired nodes in one range of time since the repair."""

    gpu_h: float = 0.0
    faults: int = 0


class FleetHistory(msgspec.Struct, frozen=True, kw_only=True):
    """The counts from a fleet's own journal."""

    gpu_years: float = 0.0
    faults: dict[str, int] = {}  #: by class
    signals: dict[str, Seen] = {}  #: by kind
    repeats: list[Repeated] = []  #: one per range of `priors.repeat.after`; [] if nothing was repaired


class Tables(msgspec.Struct, frozen=True, kw_only=True):
    """All priors, with their sources."""

    priors: Priors
    classes: dict[str, FaultClass]
    signals: dict[str, Signal]

    def class_of(self, kind: str) -> str:
        """Return the fault class of a finding kind, or "unattributed" if no class lists it."""
        return next((c.name for c in self.classes.values() if kind in c.kinds.split()), UNATTRIBUTED)


UNATTRIBUTED = "unattributed"


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """The base fault rates of one fleet."""

    known: Tables
    per_gpu_h: dict[str, float]  #: by class
    band: tuple[float, float]  #: 90 % range of the rates relative to their means; narrows with each fault
    signals: dict[str, Seen]
    after: list[After]  #: how much more often a node fails after its repair

    def per_node_h(self, name: str, gpus: int) -> float:
        """Return the hourly rate of a fault class for a node with `gpus` GPUs (0: unknown)."""
        return self.per_gpu_h[name] * (gpus or GPUS_PER_NODE)

    def expected(self, gpus: int, hours: float) -> float:
        """Return the expected number of faults, of any class, of one node in `hours`."""
        return hours * math.fsum(self.per_node_h(name, gpus) for name in self.per_gpu_h)


class Gamma(msgspec.Struct, frozen=True, kw_only=True):
    """The gamma distribution of an uncertain rate, with mean `shape / rate`."""

    shape: float
    rate: float

    @property
    def mean(self) -> float:
        return self.shape / self.rate

    def updated(self, events: int, exposure: float) -> "Gamma":
        """Return the posterior after `events` in `exposure`. Raises `ValueError` for invalid counts."""
        if events < 0 or not 0 <= exposure < math.inf:
            raise ValueError(f"invalid observation: {events} events in exposure {exposure}")
        return Gamma(shape=self.shape + events, rate=self.rate + exposure)

    def quantile(self, p: float) -> float:
        """Return the value below which the rate lies with probability `p`."""
        return _quantile(self.shape, p) / self.rate


@functools.lru_cache(maxsize=256)
def _quantile(shape: float, p: float) -> float:
    """Return the quantile at rate 1, by bisection.

    Cached because every plan needs it, even while a job is stalled, and shapes seldom change.
    """
    low, high = 0.0, shape + 1.0
    while gamma_cdf(shape, high) < p:
        high *= 2
    for _ in range(100):
        middle = (low + high) / 2
        low, high = (middle, high) if gamma_cdf(shape, middle) < p else (low, middle)
    return high


def tables() -> Tables:
    """Return the built-in tables. Raises `ConfigError` if they contradict each other."""
    classes = {
        row.name: row for row in parse_table(package_text("assess/classes.tsv"), FaultClass, "classes.tsv")
    }
    signals = {
        row.kind: row for row in parse_table(package_text("assess/signals.tsv"), Signal, "signals.tsv")
    }
    return checked(Tables(priors=priors(), classes=classes, signals=signals))


def checked(found: Tables) -> Tables:
    """Return the tables. Raises `ConfigError` if a signal predicts a class that has no precursor."""
    for signal in found.signals.values():
        fault_class = found.classes.get(signal.class_name)
        if fault_class is None or not fault_class.foreseeable:
            raise ConfigError(
                f"signals.tsv: {signal.kind} cannot precede {signal.class_name}: no precursor is known for it"
            )
    return found


def prior_of(low: float, central: float, high: float) -> Gamma:
    """Return the gamma prior with mean `central` and the spread of a lognormal with this 90 % range."""
    sigma = math.log(high / low) / (2 * _Z90)
    shape = 1 / math.expm1(sigma**2)
    return Gamma(shape=shape, rate=shape / central)


def class_rate(fault_class: FaultClass, fleet: FleetHistory) -> Gamma:
    """Return the posterior of a class's faults per 1000 GPU-years, given the fleet's history."""
    prior = prior_of(fault_class.low, fault_class.central, fault_class.high)
    return prior.updated(fleet.faults.get(fault_class.name, 0), fleet.gpu_years / 1000)


def base_of(known: Tables, fleet: FleetHistory) -> Base:
    """Return a fleet's base rates: the priors updated with its history."""
    rate = known.priors.fault
    total = prior_of(rate.low, rate.per_1000_node_days, rate.high).updated(sum(fleet.faults.values()), 0.0)
    per_gpu_h = {
        fault_class.name: class_rate(fault_class, fleet).mean / 1000 / HOURS_PER_YEAR
        for fault_class in known.classes.values()
    }
    return Base(
        known=known,
        per_gpu_h=per_gpu_h,
        band=(total.quantile(0.05) / total.mean, total.quantile(0.95) / total.mean),
        signals=fleet.signals,
        after=_after(known.priors.repeat, fleet.repeats, math.fsum(per_gpu_h.values())),
    )


def _after(repeat: Repeat, seen: list[Repeated], per_gpu_h: float) -> list[After]:
    """Update the gamma prior of each post-repair factor: observed faults over those at the base rate."""
    return [
        After(
            until_h=after.until_h,
            factor=Gamma(shape=repeat.weight, rate=repeat.weight / after.factor)
            .updated(observed.faults, observed.gpu_h * per_gpu_h)
            .mean,
        )
        for after, observed in zip(repeat.after, seen or [Repeated()] * len(repeat.after), strict=True)
    ]


def signal_p_24h(
    signal: Signal, base_24h: float, coverage: float, seen: Mapping[str, Seen], weight: float
) -> float:
    """Return P(the signal's fault within a day | signal), at least the base rate.

    Bayes' rule on the built-in figures gives the mean of a beta prior of strength `weight`, which is
    updated with what followed the signal in this fleet.
    """
    known = coverage * base_24h
    prior = known / (known + signal.false_per_node_day * (1 - base_24h)) if known else base_24h
    observed = seen.get(signal.kind, Seen())
    return max(base_24h, (weight * prior + observed.followed) / (weight + observed.seen))


def gamma_cdf(shape: float, x: float) -> float:
    """Return the regularised lower incomplete gamma function (series; Lentz's fraction above the mean)."""
    if x <= 0:
        return 0.0
    head = math.exp(shape * math.log(x) - x - math.lgamma(shape))
    if x < shape + 1:
        term = total = 1 / shape
        divisor = shape
        while term > total * 1e-16:
            divisor += 1
            term *= x / divisor
            total += term
        return min(1.0, head * total)
    b = x + 1 - shape
    c, d = 1e300, 1 / b
    fraction = d
    for i in range(1, 100_000):
        factor = -i * (i - shape)
        b += 2
        d = 1 / (factor * d + b)
        c = b + factor / c
        fraction *= c * d
        if abs(c * d - 1) < 1e-15:
            break
    return max(0.0, 1 - head * fraction)
