"""How often to take a checkpoint. An interval is the training between two; all times are seconds."""

import math
import statistics
from collections.abc import Callable, Sequence

import msgspec

_FAULTS = 4000
#: Intervals that are simulated, over Daly's.
_FACTORS = [2 ** (power / 8) for power in range(-16, 17)]
_Z90 = 1.645


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """Of one job. Raises `ValueError` for impossible numbers."""

    mtti_s: float  #: mean time between interrupts
    stall_s: float  #: training stands still for each checkpoint
    write_s: float = 0.0  #: it is of use so much later, and the next cannot begin before
    restart_s: float = 0.0
    spread: float = 1.0  #: the 90 % range of the rate of interrupts: its upper end over its lower
    gpus: int = 1
    usd_per_gpu_h: float = 0.0

    def __post_init__(self) -> None:
        others = (self.write_s, self.restart_s, self.usd_per_gpu_h, self.spread - 1)
        if not all(1e-6 <= it < 1e12 for it in (self.mtti_s, self.stall_s)) or not all(
            0 <= it < 1e12 for it in others
        ):
            raise ValueError(
                "the time between interrupts and the stall must be above 0, and all must be finite"
            )


class Advice(msgspec.Struct, frozen=True):
    """One interval, and what it costs in the simulation."""

    by: str  #: young, daly, monte-carlo, now
    interval_s: float
    lost_share: float  #: of wall time: stalls, steps done again, restarts
    gpu_h_per_day: float
    usd_per_day: float | None


def young_s(mtti_s: float, stall_s: float) -> float:
    """Young, CACM 17(9), 1974."""
    return math.sqrt(2 * stall_s * mtti_s)


def daly_s(mtti_s: float, stall_s: float) -> float:
    """The higher-order estimate of Daly, FGCS 22(3), 2006."""
    share = stall_s / (2 * mtti_s)
    return (
        young_s(mtti_s, stall_s) * (1 + math.sqrt(share) / 3 + share / 9) - stall_s if share < 1 else mtti_s
    )


def advise(its: Conditions, now_s: float, uniform: Callable[[], float]) -> list[Advice]:
    """`now_s`: the present interval, 0: there is none. `uniform` draws from [0, 1).

    Every interval meets the same faults. The formulas know nothing of `write_s`; the simulation's best is
    never shorter than that.
    """
    lives = _lives(its, uniform)
    daly = daly_s(its.mtti_s, its.stall_s)
    best = min({max(daly * factor, its.write_s) for factor in _FACTORS}, key=lambda s: _lost(its, s, lives))
    intervals = {"young": young_s(its.mtti_s, its.stall_s), "daly": daly, "monte-carlo": best, "now": now_s}
    found = []
    for by, interval_s in intervals.items():
        if interval_s:
            gpu_h = (share := _lost(its, interval_s, lives)) * 24 * its.gpus
            found.append(Advice(by, interval_s, share, gpu_h, gpu_h * its.usd_per_gpu_h or None))
    return found


def _lives(its: Conditions, uniform: Callable[[], float]) -> list[tuple[float, float]]:
    """Times from one fault to the next, stratified, each under a rate of its own; and that rate."""
    sigma, normal = math.log(its.spread) / (2 * _Z90), statistics.NormalDist()
    found = []
    for stratum in range(_FAULTS):
        rate = math.exp(sigma * normal.inv_cdf(uniform() or 0.5) - sigma**2 / 2) / its.mtti_s
        found.append((-math.log1p(-(stratum + uniform()) / _FAULTS) / rate, rate))
    return found


def _lost(its: Conditions, interval_s: float, lives: Sequence[tuple[float, float]]) -> float:
    """A life keeps the intervals whose checkpoint was written before its end."""
    period_s = max(interval_s, its.write_s) + its.stall_s
    kept = sum(rate * (max(0.0, life_s - its.restart_s - its.write_s) // period_s) for life_s, rate in lives)
    return 1 - kept * interval_s / sum(rate * life_s for life_s, rate in lives)
