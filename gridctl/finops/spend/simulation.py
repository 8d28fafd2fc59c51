"""Simulate many futures of a fleet at once, a quarter of a month at a time.

A future passes through spells. Each has its own chance that a node is down, drawn from a beta distribution,
so that the nodes down at one moment follow the beta-binomial of `finops spares`.
"""

from collections.abc import Iterator

from gridctl.finops.inputs.common import NODES, SEED, SPARES
from gridctl.finops.inputs.spares import CORRELATION
from gridctl.finops.inputs.spend import MONTHS, RUNS, SPELL_DAYS, SWAP_SUCCESS
from gridctl.finops.spend.hourly import HOURS_PER_MONTH, down_fraction, faults_per_h, hour, idled_nodes
from gridctl.finops.spend.values import Numbers, Values

_STEPS_PER_MONTH = 4
_STEP_H = HOURS_PER_MONTH / _STEPS_PER_MONTH


def simulate(values: Values) -> Iterator[dict[str, Numbers]]:
    """Yield each month's cost items, usd, lost_gpu_h, faults and down_node_h, with an entry for each run."""
    import numpy as np

    random = np.random.default_rng(round(values[SEED]))
    runs, nodes = round(values[RUNS]), round(values[NODES])
    mean = np.broadcast_to(down_fraction(values), runs)
    weight = 1 / np.maximum(values[CORRELATION], 1e-12) - 1
    varies = (mean > 0) & (mean < 1) & (values[CORRELATION] > 0)
    lasts = np.exp(-_STEP_H / 24 / values[SPELL_DAYS])
    level, ended = mean.copy(), varies
    for _ in range(round(values[MONTHS])):
        month: dict[str, Numbers] = {}
        for _ in range(_STEPS_PER_MONTH):
            level[ended] = random.beta((mean * weight)[ended], ((1 - mean) * weight)[ended])
            ended = varies & (random.random(runs) > lasts)
            down = random.binomial(nodes, level)
            faults = random.poisson(np.maximum(0, faults_per_h(values, level)) * _STEP_H)
            swaps = random.binomial(faults, values[SWAP_SUCCESS] * (down < values[SPARES]))
            idle_share = np.clip((down - values[SPARES]) * idled_nodes(values) / nodes, 0, 1)
            cost = hour(values, swaps / _STEP_H, (faults - swaps) / _STEP_H, idle_share)
            per_h = cost.usd | {"usd": cost.total_usd, "lost_gpu_h": cost.lost_gpu_h, "down_node_h": down}
            step = {name: rate * _STEP_H for name, rate in per_h.items()} | {"faults": faults}
            month = added(month, step)
        yield month


def added(sums: dict[str, Numbers], more: dict[str, Numbers]) -> dict[str, Numbers]:
    """Return the sums with one more period."""
    return {name: sums.get(name, 0.0) + amount for name, amount in more.items()}
