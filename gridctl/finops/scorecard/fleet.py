"""Rate a fleet as of Low, Standard or High resilience. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from gridctl.assess.rates import HOURS_PER_YEAR
from gridctl.finops.figure import FRACTION, PRIOR, Figure, derived
from gridctl.finops.inputs import Input, common, spend
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario
from gridctl.finops.spend.expected import Expected
from gridctl.finops.spend.values import Values, at_scores, completed, drawn

INPUTS = (*spend.TIME_INPUTS, *spend.SPARE_PRICES, common.SEED)
RATINGS = ("below Low", "Low", "Standard", "High")
UNKNOWN = "unknown"
_DRAWS_MIN, _DRAWS_MAX, _NODE_DRAWS_MAX = 40, 200, 1_000_000


class _Scale(NamedTuple):
    title: str
    unit: str
    columns: tuple[float, float, float]  #: Low, Standard, High
    needs: tuple[Input, ...]  #: while one of these is a prior, the figure describes other fleets


_SCALES = {
    "failures_per_1000_gpu_years": _Scale(
        "failures per 1,000 GPU-years", "", (50, 30, 10), (common.FAULT_RATE,)
    ),
    "recovery_min": _Scale("recovery time", "min", (90, 30, 10), (common.RECOVERY_S,)),
    "spare_share": _Scale("spare share", FRACTION, (0.02, 0.06, 0.12), (common.NODES, common.SPARES)),
    "usd_per_recovered_gpu_h": _Scale(
        "cost of a recovered GPU-hour",
        "USD",
        (12, 6, 3),
        (common.NODES, common.SPARES, common.FAULT_RATE, common.REPAIR_H, common.NODE_USD),
    ),
}


class Rated(msgspec.Struct, frozen=True, kw_only=True):
    """A figure and the best column that it reaches."""

    title: str
    figure: Figure | None
    unit: str
    columns: dict[str, float]
    rating: str
    worst: str  #: the ratings of the interval's ends
    best: str
    why_unknown: str


class FleetScores(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `scorecard fleet`."""

    metrics: dict[str, Rated]
    inputs: dict[str, Figure]


def compute(scenario: Scenario, record: Record) -> FleetScores:
    """Return the four ratings. Raises `UsageError`."""
    rate, gpus, recovery = (
        scenario[one] for one in (common.FAULT_RATE, common.GPUS_PER_NODE, common.RECOVERY_S)
    )
    used = scenario.used((common.FAULT_RATE, common.GPUS_PER_NODE, common.RECOVERY_S))
    share = cost = None
    if (nodes := scenario.get(common.NODES)) and (spares := scenario.get(common.SPARES)):
        figures = completed(scenario, record, spend.RESTART_INPUTS)
        used = {one.name: figures[one] for one in INPUTS}
        share = _scaled(spares, 1 / nodes.value, FRACTION, "spares over working nodes", nodes)
        cost = _recovered_cost(figures)
    basis = "all node faults, not only those of GPUs"
    failures = _scaled(rate, HOURS_PER_YEAR / 24 / gpus.value, "", basis, gpus)
    minutes = _scaled(recovery, 1 / 60, "min", "the mean stall that a swap ends; restarts are not in it")
    found = zip(_SCALES.items(), (failures, minutes, share, cost), strict=True)
    return FleetScores(
        metrics={key: _rated(scale, one, scenario) for (key, scale), one in found}, inputs=used
    )


def _scaled(figure: Figure, factor: float, unit: str, basis: str, *others: Figure) -> Figure:
    value, low, high = (round(factor * end, 12) for end in (figure.value, figure.low, figure.high))
    return derived(value, low, high, unit, (figure, *others), basis)


def _recovered_cost(figures: Mapping[Input, Figure]) -> Figure | None:
    """Return None unless the spares recover something, even at the interval's bad end."""
    import numpy as np

    def usd_per_gpu_h(values: Values) -> float:
        model = Expected(values)
        kept, bare = model.hour({}), model.hour({common.SPARES: 0})
        recovered_gpu_h = bare.lost_gpu_h - kept.lost_gpu_h
        return float(kept.usd["spares"] / recovered_gpu_h if recovered_gpu_h > 1e-9 else np.inf)

    count = int(np.clip(_NODE_DRAWS_MAX / figures[common.NODES].value, _DRAWS_MIN, _DRAWS_MAX))
    draws = {one: np.broadcast_to(values, count) for one, values in drawn(figures, count).items()}
    costs = sorted(usd_per_gpu_h({one: values[at] for one, values in draws.items()}) for at in range(count))
    ends = usd_per_gpu_h(at_scores(figures, {})), costs[count // 20], costs[-1 - count // 20]
    basis = "the cost of own spares over the GPU-hours that would be lost without them, as forecast"
    estimates = [figures[one] for one in INPUTS if one is not common.SEED]
    return derived(*ends, "USD", estimates, basis) if np.isfinite(ends).all() else None


def _rated(scale: _Scale, figure: Figure | None, scenario: Scenario) -> Rated:
    lacking = [one.flag for one in scale.needs if not (known := scenario.get(one)) or known.source == PRIOR]
    rating = worst = best = UNKNOWN
    why = f"to rate it, give {', '.join(lacking)}" if lacking else "there may be nothing that spares recover"
    if figure and not lacking:
        sign, why = 1 if scale.columns[0] < scale.columns[-1] else -1, ""
        ends = (figure.low, figure.value, figure.high)[::sign]
        worst, rating, best = (RATINGS[sum(sign * end >= sign * c for c in scale.columns)] for end in ends)
    return Rated(
        title=scale.title,
        figure=figure,
        unit=scale.unit,
        columns=dict(zip(RATINGS[1:], scale.columns, strict=True)),
        rating=rating,
        worst=worst,
        best=best,
        why_unknown=why,
    )
