"""What a pool of own and rented nodes costs in a year, for one value of each input.

A pool is a row of places, own nodes first. Place j (from 0) is needed while more than j nodes are down.
It is taken as often as it is given back, which is when one of j + 1 failed nodes is repaired.
"""

import bisect
from collections.abc import Mapping
from typing import NamedTuple

from gridctl.assess.rates import HOURS_PER_YEAR
from gridctl.finops.inputs import Input, common, spares
from gridctl.finops.spares.down import Down, above, enough

#: A larger pool is split between two kinds in this many steps, not node by node.
_SPLITS_MAX = 128


class Mix(NamedTuple):
    """Nodes of each kind, in the order of use. On-demand and spot nodes are rented only while needed."""

    own: int = 0
    reserved: int = 0
    on_demand: int = 0
    spot: int = 0


class Year(NamedTuple):
    """The means of a year with one mix."""

    covered: float  #: share of the time in which no node is missing
    wait_node_h: float
    usd: dict[str, float]  #: by item

    @property
    def total_usd(self) -> float:
        return sum(self.usd.values())


class Costs:
    """Prices pools."""

    def __init__(self, values: Mapping[Input, float]) -> None:
        self._values = values
        self._nodes = round(values[common.NODES])
        self._pmf = Down(values[spares.DOWN_FRACTION], values[spares.CORRELATION]).pmf(self._nodes)
        self.exceeded = above(self._pmf)
        self._gpu_h = values[common.GPUS_PER_NODE] * HOURS_PER_YEAR  # of one node
        self._work_usd = self._gpu_h * values[common.USD_PER_GPU_H]
        self._idled = min(values[spares.IDLED_NODES], self._nodes)
        self._own_usd = {
            "amortisation": values[common.NODE_USD] / values[common.AMORTISATION_YEARS],
            "carrying": values[common.NODE_USD] * values[common.CARRYING_PER_YEAR],
            "power": values[common.IDLE_NODE_KW] * values[common.USD_PER_KWH] * HOURS_PER_YEAR,
        }

    def least_cost(self) -> int:
        """Return the number of own spares at which they and the lost work cost least."""
        import numpy as np

        sizes = np.arange(self._nodes + 1)
        missing = self.exceeded + above(self.exceeded)
        # Once all work has stopped, further missing nodes cost nothing.
        idle = self._idled * (missing - np.interp(sizes + self._nodes / self._idled, sizes, missing))
        usd = sizes * sum(self._own_usd.values()) + idle * self._work_usd
        return int((usd <= usd.min() + 0.005).argmax())  # a spare must save a cent

    def best_split(self, size: int, first: str, second: str) -> Mix:
        """Return the cheapest mix of `size` nodes, at least 2, that has both kinds."""
        counts = {*range(1, size, 1 + size // _SPLITS_MAX), size - 1}
        mixes = (Mix(**{first: count, second: size - count}) for count in sorted(counts))
        return min(mixes, key=lambda mix: self.year(mix).total_usd)

    def burst(self, confidence: float) -> Mix:
        """Return the fewest own spares that meet the confidence with on-demand nodes behind them."""
        size = enough(self.exceeded, 1 - (1 - confidence) / 10)
        own = bisect.bisect_left(
            range(size), confidence, key=lambda own: self.year(Mix(own, on_demand=size - own)).covered
        )
        return Mix(own, on_demand=size - own)

    def year(self, mix: Mix) -> Year:
        """Return the cost and the cover of a mix."""
        import numpy as np

        values = self._values
        ready = np.zeros(self._nodes)  # by place: the chance that it is filled when needed
        ready[: mix.own] = 1
        rent_usd = mix.reserved * self._gpu_h * values[common.RESERVED_USD_PER_GPU_H]
        starts_per_h = preemptions_per_h = 0.0
        first = mix.own
        for count, (available, usd_per_gpu_h, preempted_per_h) in zip(mix[1:], self._terms(), strict=True):
            if not count:
                continue
            places = np.arange(first, min(first + count, self._nodes))
            first += count
            needed = self.exceeded[places]
            taken_per_h = (places + 1) * self._pmf[places + 1] / max(values[common.REPAIR_H], 1 / 60)
            taken_per_h += needed * preempted_per_h
            # A node works only if its stay, taken as exponential, outlasts the rehydration.
            ends_per_h = taken_per_h / needed.clip(min=1e-300)
            ready[places] = available * np.exp(-ends_per_h * values[spares.REHYDRATION_H])
            rent_usd += available * needed.sum() * self._gpu_h * usd_per_gpu_h
            starts_per_h += available * taken_per_h.sum()
            preemptions_per_h += float(ready[places] @ needed) * preempted_per_h
        # By the number of nodes down, from 1:
        share, missing, short = self._pmf[1:], (1 - ready).cumsum(), 1 - ready.cumprod()
        idle = (share * np.minimum(missing * self._idled, short * self._nodes)).sum()
        stalled = min(1.0, preemptions_per_h * values[common.RECOVERY_S] / 3600) * (self._nodes - idle)
        moved_tb = starts_per_h * HOURS_PER_YEAR * values[common.CHECKPOINT_TB]
        return Year(
            covered=max(0.0, 1 - float((share * short).sum())),
            wait_node_h=float((share * missing).sum()) * HOURS_PER_YEAR,
            usd={name: mix.own * usd for name, usd in self._own_usd.items()}
            | {
                "rent": rent_usd,
                "egress": moved_tb * values[common.EGRESS_USD_PER_TB],
                "preemption": stalled * self._work_usd,
                "waiting": idle * self._work_usd,
            },
        )

    def _terms(self) -> list[tuple[float, float, float]]:
        """Return, for each rented kind, its availability, its price while in use, and preemptions an hour."""
        values = self._values
        preempted_per_h = values[spares.SPOT_PREEMPTIONS_PER_DAY] / 24
        return [
            (1.0, 0.0, 0.0),
            (values[spares.ON_DEMAND_AVAILABLE], values[common.ON_DEMAND_USD_PER_GPU_H], 0.0),
            (values[spares.SPOT_AVAILABLE], values[common.SPOT_USD_PER_GPU_H], preempted_per_h),
        ]
