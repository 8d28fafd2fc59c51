"""Fold a fleet's journal into its history of faults, repairs and signals.

A fault is a watchdog decision to evacuate or quarantine a node, or a recovery's giving it up as lost.
A node's faults within an hour count once.
A repair is the first `gridctl uncordon` after a fault: a node that was moved while healthy is not repaired.
A node's exposure starts at the first record that names it.
Time without a running controller counts as exposure although nothing was observed, so rates err low.
"""

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from gridctl.assess.brier_score import ForecastOutcome
from gridctl.assess.forecast import DAY_H, NodeHistory, forecast
from gridctl.assess.rates import (
    GPUS_PER_NODE,
    HOURS_PER_YEAR,
    FleetHistory,
    Repeated,
    Seen,
    Tables,
    base_of,
)
from gridctl.model.health.actions import RECOVER
from gridctl.model.health.findings import Finding
from gridctl.model.recovery.pool import REPEATED_CRASHES

HOUR_S = 3600.0
DAY_S = 86400.0
#: A signal must precede its fault by this much to count as a prediction.
LEAD_MIN_S = 60.0
_UNREACHABLE = "peer_unreachable"


class FaultFields(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of a journal record that are used here."""

    t_unix_s: float
    kind: str
    data: dict[str, Any]


class _Node:
    """The history of one node."""

    __slots__ = ("faults", "first_unix_s", "given_up", "live", "moved", "repairs", "signals", "unrepaired")

    def __init__(self, first_unix_s: float) -> None:
        self.first_unix_s = first_unix_s
        self.faults: list[tuple[float, str]] = []  #: (when, class), in order
        self.given_up = False  #: set by a decision, until the node is healthy or uncordoned
        self.unrepaired = False  #: set by a decision, and kept if the node gets healthy behind its cordon
        self.moved = False  #: it had a run since its last uncordon
        self.repairs: list[float] = []  #: when an operator uncordoned it after a fault
        self.live: dict[tuple[str, str], Finding] = {}  #: since it was last healthy, by device and kind
        self.signals: list[tuple[float, str]] = []  #: each kind at most once a day


class FleetRecord:
    """A fleet's history, built from journal records in order. Malformed records are skipped."""

    def __init__(self, known: Tables) -> None:
        self.known = known
        self._nodes: dict[str, _Node] = {}
        self._lost_unix_s: dict[str, float] = {}  #: by node, until it is back in service
        self._crashes_unix_s: dict[str, float] = {}  #: likewise

    def take(self, kind: str, data: Mapping[str, Any], t_unix_s: float) -> None:
        """Apply one journal record."""
        self._take_absence(kind, data, t_unix_s)
        name, t = data.get("node"), data.get("t_unix_s", t_unix_s)
        if not isinstance(name, str) or not name or not isinstance(t, int | float):
            return
        node = self._nodes.get(name) or self._nodes.setdefault(name, _Node(t))
        if data.get("action") == RECOVER:
            return  # a dead process is not evidence of a node fault
        if kind == "finding":
            self._apply_finding(node, data, t)
        elif kind == "decision" and data.get("type") == "decision":
            self._add_fault(node, t, str(data.get("kind")))
        elif kind == "run" and not node.moved:
            node.moved, node.unrepaired = (
                True,
                node.given_up,
            )  # a fault that passed by itself is not the cause
        elif kind == "audit" and data.get("what") == "uncordon":
            if node.unrepaired and data.get("repaired", True):
                bisect.insort(node.repairs, t)
            node.unrepaired = node.moved = False
            self._mark_healthy(node)

    def _take_absence(self, kind: str, data: Mapping[str, Any], t_unix_s: float) -> None:
        """Follow which nodes are lost or crash their ranks. Times are the controller's."""
        if kind not in ("note", "decision", "audit"):
            return
        match kind, data:
            case "note", {"ladder": {"event": "trouble", "trouble": {"kind": "lost", "node": str(name)}}}:
                if name:
                    self._lost_unix_s[name] = t_unix_s
                    self._add_fault(self._nodes.setdefault(name, _Node(t_unix_s)), t_unix_s, _UNREACHABLE)
            case "decision", {"type": "decision", "kind": cause, "node": str(name)}:
                if cause == _UNREACHABLE:
                    self._lost_unix_s[name] = t_unix_s
                elif cause == REPEATED_CRASHES:
                    self._crashes_unix_s[name] = t_unix_s
            case "audit", {"what": "uncordon", "node": str(name)}:
                self._lost_unix_s.pop(name, None)
                self._crashes_unix_s.pop(name, None)
            case "audit", {"what": "pool", "state": "back", "node": str(name)}:
                self._lost_unix_s.pop(name, None)

    def _add_fault(self, node: _Node, t: float, kind: str) -> None:
        node.given_up = node.unrepaired = True
        if not node.faults or abs(t - node.faults[-1][0]) >= HOUR_S:
            bisect.insort(node.faults, (t, self.known.class_of(kind)))

    def _apply_finding(self, node: _Node, data: Mapping[str, Any], t: float) -> None:
        if data.get("type") == "verdict" and data.get("kind") == "healthy":
            self._mark_healthy(node)
        if data.get("type") != "finding":
            return
        try:
            found = msgspec.convert(data, Finding)
        except msgspec.ValidationError:
            return
        node.live[found.device, found.kind] = found
        last = next((at for at, kind in reversed(node.signals) if kind == found.kind), None)
        if found.kind in self.known.signals and (last is None or t - last >= DAY_S):
            bisect.insort(node.signals, (t, found.kind))

    def _mark_healthy(self, node: _Node) -> None:
        node.live.clear()
        node.given_up = False

    def nodes(self) -> list[str]:
        """Return all nodes that any record has named."""
        return sorted(self._nodes)

    def node(self, name: str, now_unix_s: float) -> NodeHistory:
        """Return a node's history."""
        node = self._nodes.get(name)
        if node is None:
            return NodeHistory()
        repaired = node.repairs[-1] if node.repairs else None
        return NodeHistory(
            watched_h=max(0.0, now_unix_s - node.first_unix_s) / HOUR_S,
            faults=len(node.faults),
            repaired_h_ago=None if repaired is None else max(0.0, now_unix_s - repaired) / HOUR_S,
        )

    def faults_since(self, name: str, t_unix_s: float) -> list[tuple[float, str]]:
        """Return (time, class) of a node's faults after `t_unix_s`."""
        node = self._nodes.get(name)
        return [] if node is None else [fault for fault in node.faults if fault[0] > t_unix_s]

    def faults_between(self, name: str, from_unix_s: float, until_unix_s: float) -> set[str]:
        """Return the classes of a node's faults in a time range."""
        return {class_name for t, class_name in self.faults_since(name, from_unix_s) if t <= until_unix_s}

    def given_up(self, name: str) -> bool:
        """Return whether a node had a fault and has not been healthy or uncordoned since."""
        return name in self._nodes and self._nodes[name].given_up

    def lost_unix_s(self, name: str) -> float:
        """Return when a node was last lost; 0 if it has returned to service since."""
        return self._lost_unix_s.get(name, 0.0)

    def crashes_unix_s(self, name: str) -> float:
        """Return when ranks were found to keep crashing on a node; 0 if it was uncordoned since."""
        return self._crashes_unix_s.get(name, 0.0)

    def unrepaired(self, name: str) -> bool:
        """Return whether uncordoning a node would count as its repair."""
        return name in self._nodes and self._nodes[name].unrepaired

    def live(self, name: str) -> list[Finding]:
        """Return a node's journaled findings since it was last healthy."""
        return list(self._nodes[name].live.values()) if name in self._nodes else []

    def fleet(self, now_unix_s: float, gpus: Mapping[str, int]) -> FleetHistory:
        """Return the counts for the whole fleet. `gpus` has the GPU count by node, where known."""
        faults: dict[str, int] = {}
        signals: dict[str, Seen] = {}
        gpu_h = 0.0
        for name, node in self._nodes.items():
            gpu_h += max(0.0, now_unix_s - node.first_unix_s) / HOUR_S * (gpus.get(name) or GPUS_PER_NODE)
            for _, class_name in node.faults:
                faults[class_name] = faults.get(class_name, 0) + 1
            for t, kind in node.signals:
                followed = self._followed(node, t, kind)
                if followed or t + DAY_S <= now_unix_s:
                    before = signals.get(kind, Seen())
                    signals[kind] = Seen(seen=before.seen + 1, followed=before.followed + followed)
        return FleetHistory(
            gpu_years=gpu_h / HOURS_PER_YEAR,
            faults=faults,
            signals=signals,
            repeats=self._repeats(now_unix_s, gpus),
        )

    def _repeats(self, now_unix_s: float, gpus: Mapping[str, int]) -> list[Repeated]:
        """Return the exposure and first faults of repaired nodes, by time since the repair."""
        edges = [0.0, *(after.until_h for after in self.known.priors.repeat.after)]
        hours, faults = [0.0] * (len(edges) - 1), [0] * (len(edges) - 1)
        for name, node in self._nodes.items():
            size = gpus.get(name) or GPUS_PER_NODE
            for repair, following in itertools.pairwise([*node.repairs, now_unix_s]):
                failed = next((at for at, _ in node.faults if repair < at <= following), None)
                age_h = ((following if failed is None else failed) - repair) / HOUR_S
                for index, (begin, end) in enumerate(itertools.pairwise(edges)):
                    hours[index] += size * max(0.0, min(age_h, end) - begin)
                    faults[index] += failed is not None and begin < age_h <= end
        return [Repeated(gpu_h=h, faults=n) for h, n in zip(hours, faults, strict=True)]

    def _followed(self, node: _Node, t: float, kind: str) -> bool:
        class_name = self.known.signals[kind].class_name
        return any(class_name == name and LEAD_MIN_S <= at - t <= DAY_S for at, name in node.faults)


#: (node, from, until) -> the classes of the node's faults in that time.
FaultsBetween = Callable[[str, float, float], set[str]]


def hindcast(
    entries: Iterable[FaultFields],
    known: Tables,
    gpus: Mapping[str, int],
    faults_between: FaultsBetween | None = None,
) -> Iterator[ForecastOutcome]:
    """Yield each day's forecast, made from the records up to its start, with its outcome.

    Skips an unfinished last day and nodes that had already failed. `faults_between` gives the ground truth;
    without it, the journal's decisions count as the faults.
    """
    ordered = sorted(entries, key=lambda entry: entry.t_unix_s)
    if not ordered:
        return
    complete, then = FleetRecord(known), FleetRecord(known)
    for entry in ordered:
        complete.take(entry.kind, entry.data, entry.t_unix_s)
    index, start, end = 0, ordered[0].t_unix_s, ordered[-1].t_unix_s
    for day in range(1, int((end - start) / DAY_S)):
        now = start + day * DAY_S
        while index < len(ordered) and ordered[index].t_unix_s <= now:
            then.take(ordered[index].kind, ordered[index].data, ordered[index].t_unix_s)
            index += 1
        yield from _day_outcomes(then, faults_between or complete.faults_between, known, gpus, now)


def _day_outcomes(
    then: FleetRecord, faults_between: FaultsBetween, known: Tables, gpus: Mapping[str, int], now: float
) -> Iterator[ForecastOutcome]:
    base = base_of(known, then.fleet(now, gpus))
    for name in then.nodes():
        history, live = then.node(name, now), then.live(name)
        found = forecast(base, live, gpus=gpus.get(name, 0), node=history, faulty=then.given_up(name))
        if found.present:
            continue
        happened = faults_between(name, now, now + DAY_H * HOUR_S)
        for by_class in found.classes:
            yield ForecastOutcome(
                name=by_class.name,
                p=by_class.p_24h,
                base=by_class.base_24h,
                happened=by_class.name in happened,
            )
