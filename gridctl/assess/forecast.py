"""Forecast a node's fault probability within 1, 6 and 24 hours, by class, with the basis of each number.

The inputs are the base rate (`rates`), the node's history (a recent repair, more faults than the fleet's
mean) and its current findings. For a fault class with no known precursor, current findings do not change
the forecast.
"""

import math
from collections.abc import Iterable, Sequence

import msgspec

from gridagent.common.plural import plural
from gridctl.assess.costs import BASE_RATE
from gridctl.assess.rates import Base, FaultClass, Signal, signal_p_24h
from gridctl.model.health.findings import Finding

HORIZONS_H = (1.0, 6.0, 24.0)
DAY_H = 24.0
PRESENT = "fault present"
#: Fault domains outside the node, which do not predict its failure.
NOT_THE_NODE = ("app", "config", "monitor")


class NodeHistory(msgspec.Struct, frozen=True, kw_only=True):
    """A node's past faults and its last repair."""

    watched_h: float = 0.0
    faults: int = 0  #: within `watched_h`
    repaired_h_ago: float | None = None


class Hazard(msgspec.Struct, frozen=True, kw_only=True):
    """A piecewise constant hazard: `pieces` are (until, faults per hour); `tail` applies after the last."""

    tail: float
    pieces: list[tuple[float, float]] = []

    def cumulative(self, hours: float) -> float:
        """Return the expected number of faults within `hours` from now."""
        begin, total = 0.0, 0.0
        for until, rate in self.pieces:
            total += max(0.0, min(until, hours) - begin) * rate
            begin = until
        return total + max(0.0, hours - begin) * self.tail

    def p(self, hours: float) -> float:
        """Return P(at least one fault within `hours`)."""
        return -math.expm1(-self.cumulative(hours))

    def mean_h(self) -> float:
        """Return the expected hours until the first fault. Raises `ZeroDivisionError` if `tail` is 0."""
        begin, survival, total = 0.0, 1.0, 0.0
        for until, rate in self.pieces:
            width, x = until - begin, (until - begin) * rate
            total += survival * width * (-math.expm1(-x) / x if x else 1.0)
            survival *= math.exp(-x)
            begin = until
        return total + survival / self.tail

    def times(self, factor: float) -> "Hazard":
        return Hazard(tail=self.tail * factor, pieces=[(until, rate * factor) for until, rate in self.pieces])


class ClassForecast(msgspec.Struct, frozen=True, kw_only=True):
    """The forecast for one fault class."""

    name: str
    p_1h: float
    p_6h: float
    p_24h: float
    base_24h: float  #: from the base rate alone
    basis: str


class Forecast(msgspec.Struct, frozen=True, kw_only=True):
    """The forecast for a node. `p_24h_range` covers the 90 % ranges of base rate and coverage."""

    p_1h: float
    p_6h: float
    p_24h: float
    p_24h_range: tuple[float, float]
    base_24h: float  #: from the base rate alone
    remaining_h: float  #: expected useful hours from now, if the findings do not change
    basis: str
    classes: list[ClassForecast]
    hazard: Hazard  #: over all classes, ignoring `present`
    present: bool = False  #: the fault has already occurred

    def p(self, hours: float) -> float:
        """Return P(fault within `hours`)."""
        return 1.0 if self.present else self.hazard.p(hours)


_NEW = NodeHistory()


def forecast(
    base: Base,
    findings: Iterable[Finding] = (),
    *,
    gpus: int = 0,
    node: NodeHistory = _NEW,
    faulty: bool = False,
) -> Forecast:
    """Return a node's forecast. `gpus` is 0 if unknown; `faulty` is the watchdog's verdict."""
    live = [f for f in findings if f.fault not in NOT_THE_NODE]
    decisive = next((f for f in live if f.preempt_job), None)
    factor = _history(base, node, gpus)
    history_basis = _history_basis(node, factor)
    reach = [factor.cumulative(hours) for hours in HORIZONS_H]
    parts, total_per_h, low, high = [], 0.0, 0.0, 0.0
    for fault_class in base.known.classes.values():
        per_h = base.per_node_h(fault_class.name, gpus)
        expected = per_h * reach[-1]
        boost, basis = _boost(base, fault_class, expected, live, fault_class.coverage)
        low, high = (
            total + band * expected * _boost(base, fault_class, band * expected, live, coverage)[0]
            for total, band, coverage in (
                (low, base.band[0], fault_class.coverage_low),
                (high, base.band[1], fault_class.coverage_high),
            )
        )
        total_per_h += boost * per_h
        chances = [-math.expm1(-boost * per_h * hours) for hours in reach]
        parts.append(_class_forecast(fault_class.name, chances, per_h, basis or history_basis))
    hazard = factor.times(total_per_h)
    found = Forecast(
        p_1h=hazard.p(1),
        p_6h=hazard.p(6),
        p_24h=hazard.p(DAY_H),
        p_24h_range=(-math.expm1(-low), -math.expm1(-high)),
        base_24h=-math.expm1(-base.expected(gpus, DAY_H)),
        remaining_h=hazard.mean_h(),
        basis=history_basis,
        classes=parts,
        hazard=hazard,
    )
    if decisive or faulty:
        return _already_failed(found, decisive)
    if signals := dict.fromkeys(f.kind for f in live if f.kind in base.known.signals):
        return msgspec.structs.replace(found, basis=f"signals: {', '.join(signals)}; else {history_basis}")
    return found


def _already_failed(found: Forecast, cause: Finding | None) -> Forecast:
    return msgspec.structs.replace(
        found,
        p_1h=1.0,
        p_6h=1.0,
        p_24h=1.0,
        p_24h_range=(1.0, 1.0),
        remaining_h=0.0,
        basis=f"{PRESENT}: {cause.kind} on {cause.device}" if cause else f"{PRESENT}: watchdog verdict",
        present=True,
    )


def _class_forecast(name: str, chances: Sequence[float], base_per_h: float, basis: str) -> ClassForecast:
    p_1h, p_6h, p_24h = chances
    return ClassForecast(
        name=name,
        p_1h=p_1h,
        p_6h=p_6h,
        p_24h=p_24h,
        base_24h=-math.expm1(-base_per_h * DAY_H),
        basis=basis,
    )


def _history(base: Base, node: NodeHistory, gpus: int) -> Hazard:
    """Return the node's hazard relative to the fleet's mean.

    The repair and frailty factors overlap (frail nodes cause some repeat faults), so use the larger one
    instead of the product.
    """
    shape = base.known.priors.frailty.shape
    frail = (shape + node.faults) / (shape + base.expected(gpus, node.watched_h))
    pieces: list[tuple[float, float]] = []
    if node.repaired_h_ago is not None:
        pieces = [
            (after.until_h - node.repaired_h_ago, max(after.factor, frail))
            for after in base.after
            if after.until_h > node.repaired_h_ago
        ]
    return Hazard(tail=frail, pieces=pieces)


def _history_basis(node: NodeHistory, factor: Hazard) -> str:
    reasons = []
    if factor.pieces and node.repaired_h_ago is not None:
        reasons.append(f"repaired {node.repaired_h_ago:.0f} h ago")
    if factor.tail > 1:
        reasons.append(f"{plural(node.faults, 'fault')} in {node.watched_h / DAY_H:.0f} days")
    return f"{BASE_RATE} and history: {', '.join(reasons)}" if reasons else BASE_RATE


def _boost(
    base: Base, fault_class: FaultClass, expected: float, live: Sequence[Finding], coverage: float
) -> tuple[float, str]:
    """Return the factor by which current findings raise a class's hazard, and its basis.

    `expected` is the class's expected faults per day. Signals are not independent, so only the strongest
    counts. The absence of a signal is not evidence: its source may be missing.
    """
    base_24h = -math.expm1(-expected)
    best, basis = base_24h, ""
    for kind in dict.fromkeys(finding.kind for finding in live):
        signal = base.known.signals.get(kind)
        if signal is None or signal.class_name != fault_class.name:
            continue
        weight = base.known.priors.signal.weight
        p_24h = signal_p_24h(signal, base_24h, coverage, base.signals, weight)
        if p_24h > best:
            best, basis = p_24h, _signal_basis(signal, fault_class, base)
    return (-math.log1p(-best) / expected, basis) if best > base_24h else (1.0, "")


def _signal_basis(signal: Signal, fault_class: FaultClass, base: Base) -> str:
    observed = base.signals.get(signal.kind)
    figures = (
        "figures partly guessed"
        if "guess" in (signal.basis, fault_class.coverage_basis)
        else "published figures"
    )
    text = f"signal {signal.kind} ({figures})"
    return (
        f"{text}; in this fleet the fault followed in {observed.followed} of {plural(observed.seen, 'case')}"
        if observed and observed.seen
        else text
    )
