"""Fit the beta-binomial to a fleet's outages, by its moments over time.

Neighbouring days share their outages, so the intervals come from leaving out long blocks of the record
in turn (a jackknife), not from the number of samples.
"""

import math
from collections.abc import Sequence
from statistics import pvariance

from gridctl.finops.figure import FRACTION, MEASURED, Figure, derived
from gridctl.finops.inputs import Input
from gridctl.finops.inputs.common import FAULT_RATE, REPAIR_H
from gridctl.finops.inputs.spares import CORRELATION, DOWN_FRACTION
from gridctl.finops.record import Record
from gridctl.finops.scenario import Scenario

#: A shorter record has probably seen no burst and no long repair, and would promise too small a pool.
DAYS_MIN = 60
OUTAGES_MIN = 20
IMPLIED = "fault rate x repair time"
_BLOCKS = 6
_T90 = 2.015  # Student's t for a 90 % interval with _BLOCKS - 1 degrees of freedom


def fitted(scenario: Scenario, record: Record) -> Scenario:
    """Return the scenario with the down fraction and the correlation that it leaves open."""
    found = fit(record)
    factors = (FAULT_RATE, REPAIR_H)
    recorded = any(one.name in scenario.figures for one in factors)
    if any(map(scenario.configured, factors)) or (recorded and not found):
        found[DOWN_FRACTION.name] = _implied(scenario[FAULT_RATE], scenario[REPAIR_H])
    return Scenario(found | scenario.figures)


def fit(record: Record) -> dict[str, Figure]:
    """Return the measured figures by input, or none if the record is too short."""
    days = (record.until_unix_s - record.from_unix_s) / 86400
    since = {node.name: max(node.from_unix_s, record.from_unix_s) for node in record.nodes}
    spans = []
    for outage in record.outages:
        start = max(outage.from_unix_s, since.get(outage.node, math.inf))
        end = min(math.inf if outage.until_unix_s is None else outage.until_unix_s, record.until_unix_s)
        if start <= end:
            spans.append((start, end))
    watched_days = sum(max(0.0, record.until_unix_s - start) for start in since.values()) / 86400
    if len(spans) < OUTAGES_MIN or len(since) < 2 or watched_days < DAYS_MIN * len(since):
        return {}
    fractions, correlations = zip(*_estimates(record, list(since.values()), spans), strict=True)
    basis = f"{len(spans):,} outages of {len(since):,} nodes in {days:,.0f} days"
    return {
        DOWN_FRACTION.name: _measured(DOWN_FRACTION, fractions, basis),
        CORRELATION.name: _measured(CORRELATION, correlations, basis),
    }


def _estimates(
    record: Record, joins: list[float], spans: list[tuple[float, float]]
) -> list[tuple[float, float]]:
    """Return (fraction, correlation) of the whole record, then of the record without each block."""
    import numpy as np

    edges = np.linspace(min(joins), record.until_unix_s, _BLOCKS + 1)
    starts, ends = np.array(spans).T
    times = np.unique(np.concatenate([edges, joins, starts, ends]).clip(max=record.until_unix_s))
    block, nodes, started, ended = (
        np.searchsorted(np.sort(events), times[:-1], "right") for events in (edges, joins, starts, ends)
    )
    down = started - ended
    found = []
    for left_out in range(_BLOCKS + 1):  # blocks count from 1
        seconds = np.diff(times) * (block != left_out)
        fraction = float(seconds @ down / (seconds @ nodes))
        variance = fraction * (1 - fraction)
        excess = seconds @ ((down - nodes * fraction) ** 2 - nodes * variance)
        pairs = variance * (seconds @ (nodes * (nodes - 1)))
        found.append((fraction, float(excess / pairs) if pairs > 0 else 0.0))
    return found


def _measured(wanted: Input, estimates: Sequence[float], basis: str) -> Figure:
    margin = _T90 * math.sqrt((_BLOCKS - 1) * pvariance(estimates[1:]))
    low, value, high = (min(max(estimates[0] + step, 0.0), wanted.highest) for step in (-margin, 0, margin))
    return Figure(value=value, low=low, high=high, unit=wanted.unit, source=MEASURED, basis=basis)


def _implied(rate: Figure, repair: Figure) -> Figure:
    """Apply Little's law. The two are independent, so their relative errors add in squares."""
    value = rate.value * repair.value

    def factor(rate_end: float, repair_end: float) -> float:
        return math.exp(math.hypot(math.log(rate_end / rate.value), math.log(repair_end / repair.value)))

    low = value / factor(rate.low, repair.low) if rate.low * repair.low else 0.0
    high = value * factor(rate.high, repair.high) if value else rate.high * repair.high
    value, low, high = (min(1.0, one / 24_000) for one in (value, low, high))
    return derived(value, low, high, FRACTION, (rate, repair), IMPLIED)
