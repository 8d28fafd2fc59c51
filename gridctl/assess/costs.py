"""Compare the cost of swapping now with that of waiting, itemised in GPU-hours and in money.

Now: all GPUs of the job wait during the pause, and the spare is used earlier than necessary.
Later: with some probability the fault comes first and the whole job pays for a recovery; otherwise it
pays the same pause later. An item whose probability is only a base rate is marked as such.
For a stalled job nothing is left to chance: if nobody acts, its ranks exit and it pays for a restart.
"""

import math

import msgspec

from gridagent.common.plural import plural
from gridctl.common.package_data import package_toml
from gridctl.model.display.units import duration

HOURS_PER_DAY = 24.0
BASE_RATE = "base rate"
STALLED = "the job is already stalled"


class Rate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The rate of node faults, of any cause."""

    per_1000_node_days: float
    low: float
    high: float
    source: str


class After(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The factor on a node's fault rate until `until_h` hours after its repair."""

    until_h: float
    factor: float


class Repeat(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The factors on the fault rate of a node that was repaired in the last seven days."""

    factor_7d: float
    weight: float  #: shape of the gamma prior of each factor in `after`
    source: str
    after: list[After]  #: factors by time since the repair, shortest first


class Frailty(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """How much fault rates vary between nodes: the shape of a gamma distribution with mean 1."""

    shape: float
    source: str


class SignalWeight(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The weight of a signal's built-in prior, as a number of the site's own observations."""

    weight: float
    source: str


class Recovery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The time a job needs to recover from a crash."""

    hours: float
    source: str


class Priors(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The default assumptions and their sources (`priors.toml`)."""

    fault: Rate
    repeat: Repeat
    frailty: Frailty
    signal: SignalWeight
    recovery: Recovery


class Situation(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of a comparison. An unknown value is None and takes a prior, which the result notes."""

    job_gpus: int  #: GPUs that wait while the job pauses
    spare_gpus: int  #: GPUs that the swap starts using
    pause_s: float
    defer_h: float  #: how much later the alternative is, e.g. the hours to the next window
    nodes: int = 1  #: nodes whose fault would stop the job: the suspects, not the whole job
    p_fault: float | None = None  #: probability of the fault within `defer_h`, where it is known
    p_fault_basis: str = ""  #: the source of `p_fault`
    p_fault_range: tuple[float, float] | None = None  #: its 90 % range
    p_after: float = 0.0  #: probability that the spare fails within `defer_h`; a swap leaves some risk
    p_after_basis: str = ""
    recovery_h: float | None = None
    repaired_days_ago: float | None = None
    usd_per_gpu_h: float | None = None
    stalled: bool = False  #: the fault has happened, and the job makes no step until somebody acts


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """One item of a cost. `basis` is the source of its least certain number."""

    name: str
    gpu_h: float
    usd: float | None
    how: str
    basis: str


class Cost(msgspec.Struct, frozen=True, kw_only=True):
    """A total cost and its items."""

    gpu_h: float
    usd: float | None
    parts: list[Part]


class Comparison(msgspec.Struct, frozen=True, kw_only=True):
    """The costs of now and later. `uncertain`: either could be cheaper within the probability's range."""

    now: Cost
    deferred: Cost
    cheaper: str  #: now, deferred or equal
    p_fault: float
    p_fault_basis: str
    uncertain: bool


def priors() -> Priors:
    """Return the built-in priors."""
    return package_toml("assess/priors.toml", Priors)


def base_rate(
    prior: Priors,
    hours: float,
    *,
    nodes: int = 1,
    repaired_days_ago: float | None = None,
    per_1000_node_days: float | None = None,
) -> float:
    """Return P(at least one of `nodes` fails within `hours`), from base rate and repair; constant hazard."""
    rate = prior.fault.per_1000_node_days if per_1000_node_days is None else per_1000_node_days
    if repaired_days_ago is not None and repaired_days_ago <= 7:
        rate *= prior.repeat.factor_7d
    return -math.expm1(-rate / 1000 * nodes * hours / HOURS_PER_DAY)


def compare(situation: Situation, prior: Priors) -> Comparison:
    """Compare acting now with waiting for `defer_h`. Raises `ValueError` for invalid numbers."""
    _check(situation)
    if situation.stalled:
        return _compare_stalled(situation, prior)
    if situation.p_fault is not None:
        p_fault, basis = situation.p_fault, situation.p_fault_basis or "given"
        range_of_p = list(situation.p_fault_range or (p_fault,))
    else:
        p_fault, basis = _base_probability(situation, prior, None), _base_text(situation, prior)
        range_of_p = [
            _base_probability(situation, prior, rate) for rate in (prior.fault.low, prior.fault.high)
        ]
    now = _now(situation, prior)
    deferred = _deferred(situation, prior, p_fault, basis)
    outcomes = {_cheaper(now, _deferred(situation, prior, p, basis)) for p in range_of_p}
    cheaper = _cheaper(now, deferred)
    return Comparison(
        now=now,
        deferred=deferred,
        cheaper=cheaper,
        p_fault=p_fault,
        p_fault_basis=basis,
        uncertain=outcomes != {cheaper},
    )


def _compare_stalled(situation: Situation, prior: Priors) -> Comparison:
    # The spare may fail after either choice, so its risk favours neither.
    now = _now(msgspec.structs.replace(situation, p_after=0.0), prior)
    recovery_h, basis = _recovery(situation, prior, "certain")
    deferred = stall_cost(situation.usd_per_gpu_h, situation.job_gpus, recovery_h, basis)
    return Comparison(
        now=now,
        deferred=deferred,
        cheaper=_cheaper(now, deferred),
        p_fault=1.0,
        p_fault_basis=STALLED,
        uncertain=False,
    )


def stall_cost(usd_per_gpu_h: float | None, gpus: int, recovery_h: float, basis: str) -> Cost:
    """Return the least that leaving a stalled job alone costs. `basis` is that of `recovery_h`.

    How long its GPUs idle before the restart is up to the scheduler or a person, and is not counted.
    """
    name, how = "restart once the ranks stop waiting", f"{recovery_h:g} h x {plural(gpus, 'GPU')}"
    return total([cost_item(usd_per_gpu_h, name, recovery_h * gpus, how, basis)])


def _check(situation: Situation) -> None:
    numbers = (
        situation.job_gpus,
        situation.spare_gpus,
        situation.pause_s,
        situation.defer_h,
        situation.nodes,
    )
    optional = (situation.recovery_h, situation.usd_per_gpu_h, situation.repaired_days_ago)
    for value in (*numbers, *(v for v in optional if v is not None)):
        if not (math.isfinite(value) and value >= 0):
            raise ValueError(f"invalid cost input {value}: all numbers must be finite and not negative")
    for p in (situation.p_fault or 0.0, situation.p_after, *(situation.p_fault_range or ())):
        if not 0 <= p <= 1:
            raise ValueError(f"{p} is not a probability")


def _base_probability(situation: Situation, prior: Priors, rate: float | None) -> float:
    return base_rate(
        prior,
        situation.defer_h,
        nodes=situation.nodes,
        repaired_days_ago=situation.repaired_days_ago,
        per_1000_node_days=rate,
    )


def _base_text(situation: Situation, prior: Priors) -> str:
    text = f"{BASE_RATE}: {prior.fault.per_1000_node_days:g} per 1000 node-days"
    if situation.repaired_days_ago is not None and situation.repaired_days_ago <= 7:
        text += f", times {prior.repeat.factor_7d:g} after a repair"
    return text


def _now(situation: Situation, prior: Priors) -> Cost:
    pause_h = situation.pause_s / 3600
    recovery_h, why = _recovery(situation, prior, situation.p_after_basis)
    spare_fails = cost_item(
        situation.usd_per_gpu_h,
        "recovery if the spare fails",
        situation.p_after * recovery_h * situation.job_gpus,
        f"P(fault in {situation.defer_h:g} h) {situation.p_after:.2g} x {recovery_h:g} h"
        f" x {plural(situation.job_gpus, 'GPU')}",
        why,
    )
    return total(
        [
            cost_item(
                situation.usd_per_gpu_h,
                "pause",
                situation.job_gpus * pause_h,
                f"{plural(situation.job_gpus, 'GPU')} x {duration(situation.pause_s)}",
                "estimate, with any wait and repeated steps",
            ),
            cost_item(
                situation.usd_per_gpu_h,
                "spare in use earlier",
                situation.spare_gpus * situation.defer_h,
                f"{plural(situation.spare_gpus, 'GPU')} x {situation.defer_h:g} h",
                "given",
            ),
            *([spare_fails] if situation.p_after else []),
        ]
    )


def _recovery(situation: Situation, prior: Priors, basis: str) -> tuple[float, str]:
    """Return the recovery time in hours, and the basis of its cost."""
    if situation.recovery_h is not None:
        return situation.recovery_h, basis
    return prior.recovery.hours, f"{basis}; recovery: {BASE_RATE}, {prior.recovery.source}"


def _deferred(situation: Situation, prior: Priors, p_fault: float, basis: str) -> Cost:
    recovery_h, why = _recovery(situation, prior, basis)
    pause_h = situation.pause_s / 3600
    chance = f"P(fault in {situation.defer_h:g} h) {p_fault:.2g}"
    return total(
        [
            cost_item(
                situation.usd_per_gpu_h,
                "recovery if it fails first",
                p_fault * recovery_h * situation.job_gpus,
                f"{chance} x {recovery_h:g} h x {plural(situation.job_gpus, 'GPU')}",
                why,
            ),
            cost_item(
                situation.usd_per_gpu_h,
                "the same pause later",
                (1 - p_fault) * pause_h * situation.job_gpus,
                f"{1 - p_fault:.2g} x {plural(situation.job_gpus, 'GPU')} x {duration(situation.pause_s)}",
                "estimate, with any wait and repeated steps",
            ),
        ]
    )


def cost_item(usd_per_gpu_h: float | None, name: str, gpu_h: float, how: str, basis: str) -> Part:
    """Return a cost item, with its value in USD if the price is known."""
    usd = None if usd_per_gpu_h is None else gpu_h * usd_per_gpu_h
    return Part(name=name, gpu_h=gpu_h, usd=usd, how=how, basis=basis)


def total(parts: list[Part]) -> Cost:
    """Sum cost items."""
    usd = [part.usd for part in parts if part.usd is not None]
    return Cost(
        gpu_h=math.fsum(part.gpu_h for part in parts),
        usd=math.fsum(usd) if len(usd) == len(parts) else None,
        parts=parts,
    )


def _cheaper(now: Cost, deferred: Cost) -> str:
    if math.isclose(now.gpu_h, deferred.gpu_h, rel_tol=1e-9):
        return "equal"
    return "now" if now.gpu_h < deferred.gpu_h else "deferred"
