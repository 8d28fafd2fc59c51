"""Recommend a checkpoint interval: the training time between two checkpoints. Times are in seconds."""

import math
import statistics
from collections.abc import Callable, Sequence

import msgspec

_FAULTS = 4000
#: The intervals to simulate, as multiples of Daly's.
_FACTORS = [2 ** (power / 8) for power in range(-16, 17)]
_Z90 = 1.645


class Conditions(msgspec.Struct, frozen=True, kw_only=True):
    """A job's failure rate and checkpoint costs. Raises `ValueError` for invalid numbers."""

    mtti_s: float  #: mean time between interrupts
    stall_s: float  #: how long each checkpoint pauses training
    write_s: float = 0.0  #: time until a checkpoint is usable; the next cannot start earlier
    restart_s: float = 0.0
    spread: float = 1.0  #: upper over lower end of the 90 % range of the interrupt rate
    gpus: int = 1
    usd_per_gpu_h: float = 0.0

    def __post_init__(self) -> None:
        others = (self.write_s, self.restart_s, self.usd_per_gpu_h, self.spread - 1)
        if not all(1e-6 <= value < 1e12 for value in (self.mtti_s, self.stall_s)) or not all(
            0 <= value < 1e12 for value in others
        ):
            raise ValueError(
                "the time between interrupts and the stall must be above 0, and all must be finite"
            )


class Advice(msgspec.Struct, frozen=True):
    """An interval and its simulated cost."""

    by: str  #: young, daly, monte-carlo, now
    interval_s: float
    lost_share: float  #: of wall time: stalls, repeated steps, restarts
    gpu_h_per_day: float
    usd_per_day: float | None


def young_s(mtti_s: float, stall_s: float) -> float:
    """Return the interval of Young, CACM 17(9), 1974."""
    return math.sqrt(2 * stall_s * mtti_s)


def daly_s(mtti_s: float, stall_s: float) -> float:
    """Return the higher-order estimate of Daly, FGCS 22(3), 2006."""
    share = stall_s / (2 * mtti_s)
    return (
        young_s(mtti_s, stall_s) * (1 + math.sqrt(share) / 3 + share / 9) - stall_s if share < 1 else mtti_s
    )


def advise(conditions: Conditions, now_s: float, uniform: Callable[[], float]) -> list[Advice]:
    """Return the costs of Young's, Daly's, the best simulated and the current interval.

    All are simulated with the same faults. The formulas ignore `write_s`; the best simulated interval is
    never shorter than it.

    Args:
        conditions: The job's conditions.
        now_s: The current interval, or 0 if there is none.
        uniform: Draws a random number from [0, 1).
    """
    lifetimes = _draw_lifetimes(conditions, uniform)
    daly = daly_s(conditions.mtti_s, conditions.stall_s)
    best = min(
        {max(daly * factor, conditions.write_s) for factor in _FACTORS},
        key=lambda s: _lost_share(conditions, s, lifetimes),
    )
    intervals = {
        "young": young_s(conditions.mtti_s, conditions.stall_s),
        "daly": daly,
        "monte-carlo": best,
        "now": now_s,
    }
    found = []
    for by, interval_s in intervals.items():
        if interval_s:
            gpu_h = (share := _lost_share(conditions, interval_s, lifetimes)) * 24 * conditions.gpus
            found.append(Advice(by, interval_s, share, gpu_h, gpu_h * conditions.usd_per_gpu_h or None))
    return found


def _draw_lifetimes(conditions: Conditions, uniform: Callable[[], float]) -> list[tuple[float, float]]:
    """Draw stratified times between faults, each with its own fault rate, as (time, rate) pairs."""
    sigma, normal = math.log(conditions.spread) / (2 * _Z90), statistics.NormalDist()
    found = []
    for stratum in range(_FAULTS):
        rate = math.exp(sigma * normal.inv_cdf(uniform() or 0.5) - sigma**2 / 2) / conditions.mtti_s
        found.append((-math.log1p(-(stratum + uniform()) / _FAULTS) / rate, rate))
    return found


def _lost_share(conditions: Conditions, interval_s: float, lifetimes: Sequence[tuple[float, float]]) -> float:
    """Return the share of wall time lost. Only intervals checkpointed before the next fault are kept."""
    period_s = max(interval_s, conditions.write_s) + conditions.stall_s
    kept = sum(
        rate * (max(0.0, life_s - conditions.restart_s - conditions.write_s) // period_s)
        for life_s, rate in lifetimes
    )
    return 1 - kept * interval_s / sum(rate * life_s for life_s, rate in lifetimes)
