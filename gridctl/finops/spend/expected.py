"""The mean cost of an hour in closed form, and the spares and checkpoint interval that make it least.

A node works while a spare is free, works while none is and every fault is a restart, or waits.
That ties the two choices together: more spares mean fewer restarts, which allow rarer checkpoints.
"""

from collections.abc import Sequence

from gridctl.finops.inputs.common import NODES, SPARES, USD_PER_GPU_H
from gridctl.finops.inputs.spares import CORRELATION
from gridctl.finops.inputs.spend import CHECKPOINT_INTERVAL_S, RESTART_MULTIPLIER, SWAP_SUCCESS
from gridctl.finops.spares.down import Down, above
from gridctl.finops.spend.hourly import LOSSES, TINY, Hour, down_fraction, faults_per_h, hour, idled_nodes
from gridctl.finops.spend.values import Numbers, Values

#: Pool sizes that one round of the search tries, at even steps and again at growing ones.
_SIZES = 16


class Expected:
    """Prices plans for one value of each input."""

    def __init__(self, values: Values) -> None:
        import numpy as np

        self._values = values
        self._nodes = nodes = round(values[NODES])
        mean, rho = float(down_fraction(values)), float(values[CORRELATION])
        counts = np.arange(nodes + 2)
        pmf = np.append(Down(mean, rho).pmf(nodes), 0.0)
        level = mean + rho * (counts - nodes * mean) / (1 - rho + rho * nodes)  # its mean, given the count
        faults = pmf * faults_per_h(values, level)
        # By pool size: the share of the time, and the faults an hour that fall in it.
        self._free, self._short, self._idle = np.empty((3, 2, nodes + 2))
        all_idle = nodes / idled_nodes(values)  # with so many missing, all work has stopped
        for row, weights in enumerate((pmf, faults)):
            no_spare = weights + above(weights)
            missing = above(no_spare)
            idle = (missing - np.interp(counts + all_idle, counts, missing)) / all_idle
            self._free[row] = np.append(0.0, weights.cumsum()[:-1])
            self._idle[row] = idle.clip(0, no_spare)
            self._short[row] = no_spare - self._idle[row]

    def hour(self, plan: Values) -> Hour:
        """Return the mean hour. `plan` may change any input but those of faults, repairs and sizes."""
        import numpy as np

        values = self._values | plan
        size = np.minimum(values[SPARES], self._nodes + 1).astype(int)
        usd: dict[str, Numbers] = {}
        lost_gpu_h = 0.0
        for kind, success, idle in (
            (self._free, values[SWAP_SUCCESS], 0),
            (self._short, 0, 0),
            (self._idle, 0, 1),
        ):
            share, faults = kind[:, size]
            per_h = faults / (share + TINY)
            cost = hour(values, per_h * success, per_h * (1 - success), idle)
            usd = {item: usd.get(item, 0.0) + share * more for item, more in cost.usd.items()}
            lost_gpu_h = lost_gpu_h + share * cost.lost_gpu_h
        return Hour(usd, lost_gpu_h)

    def lost_gpu_h(self, plan: Values) -> dict[str, float]:
        """Return the GPU-hours that jobs lose in a mean hour, by item."""
        usd = self.hour(plan | {USD_PER_GPU_H: 1.0, RESTART_MULTIPLIER: 1.0}).usd
        return {item: float(usd[item]) for item in LOSSES}

    def covered(self, spares: int) -> float:
        """Return the share of the time in which every failed node has a spare."""
        return min(1.0, float(self._free[0, min(spares, self._nodes) + 1]))

    def best(self, plan: Values, intervals_s: Sequence[float]) -> Values:
        """Return the plan with the cheapest pair of a pool size and one of the intervals."""
        import numpy as np

        low, high, size = 0, self._nodes + 1, round(self._values[SPARES])
        while True:
            steps = np.append(np.linspace(0, high - low, _SIZES), np.geomspace(1, high - low, _SIZES))
            sizes = np.unique(np.append(low + steps.round(), size)).astype(int)
            usd = self.hour(
                plan | {SPARES: sizes[:, None], CHECKPOINT_INTERVAL_S: np.array(intervals_s)}
            ).total_usd
            # Among plans that differ only by rounding, the one with the fewest spares.
            row, column = divmod(int((usd <= usd.min() * (1 + 1e-12) + TINY).argmax()), len(intervals_s))
            size = int(sizes[row])
            if high - low < _SIZES:
                return plan | {SPARES: size, CHECKPOINT_INTERVAL_S: intervals_s[column]}
            low, high = sizes[max(row - 1, 0)], sizes[min(row + 1, len(sizes) - 1)]
