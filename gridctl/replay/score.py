"""Score the watchdog: compare a replay's output lines with the ground truth.

Found: an unsuppressed line of an accepted kind on the fault's node (or on no node, for a multi-node fault),
not before the fault starts; if the job must move, the line must preempt it. Delay: from when the fault was
detectable to the first such line. False: a node preempted without a fault that requires it. Premature:
preempted before such a fault began. These definitions match how others score recordings.

In addition, a preemption (a decision that moves a job) is unnecessary if no fault that requires it is active
on its node at that time. This also catches a second preemption of a node that had a fault earlier.

An incident counts towards the fault that last began on its node. Members of a shared cause do not count.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from gridctl.model.health.truth import Fault, Truth

MONTH_S = 30 * 86400.0
_EARLY_S = 0.001
#: An incident may open this long after its fault's repair, or, for a gradual fault, before its nominal start.
_AFTER_S, _BEFORE_S = 600.0, 86400.0

Line = Mapping[str, Any]


class Found(msgspec.Struct, frozen=True, kw_only=True):
    """The detection result for one fault."""

    fault: Fault
    delay_s: float | None  #: None: missed
    device_named: bool = False
    incidents: int = 0  #: opened because of it


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """The score of one recording, or the total of several."""

    name: str
    node_months: float
    faults: list[Found]
    false_nodes: list[str]
    premature_nodes: list[str]
    preemptions: int
    unnecessary: list[str]  #: "node at 123 s: kind", with the node's preceding true event, if any
    evicted: int
    evicted_max: int | None
    incidents: int
    blind_node_s: float
    node_s: float
    causes: int = 0  #: true causes: the faults, unless the ground truth says that some share a cause
    stray: list[str] = []  #: incidents that no fault explains, described like `unnecessary`

    def delays_s(self, **members: object) -> list[float]:
        """Return the sorted delays of the detected faults whose fields equal `members`."""
        found = (result for result in self.faults if result.delay_s is not None)
        chosen = (
            result for result in found if all(getattr(result.fault, m) == v for m, v in members.items())
        )
        return sorted(result.delay_s for result in chosen if result.delay_s is not None)

    def missed(self) -> list[Fault]:
        return [result.fault for result in self.faults if result.delay_s is None]


class Scorer:
    """Collects the relevant lines of a replay and scores them."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._rows: list[Line] = []
        self._blind: dict[str, float] = {}
        self._blind_s = 0.0

    def feed(self, line: Line) -> None:
        """Consume one line."""
        if line["type"] == "verdict":
            self._track_unmonitored(
                line["node"], line["t"], line["kind"] == "blind" or line["rule"].startswith("blind.")
            )
        if line["type"] != "suppressed" and (line["type"] != "verdict" or line["preempt_job"]):
            self._rows.append(line)

    def _track_unmonitored(self, node: str, t_s: float, blind: bool) -> None:
        if blind:
            self._blind.setdefault(node, t_s)
        elif (since_s := self._blind.pop(node, None)) is not None:
            self._blind_s += max(0.0, t_s - since_s)

    def score(self, name: str, nodes: int, seconds: float) -> Score:
        """Return the score of a recording with this number of nodes and duration."""
        rows = sorted(self._rows, key=lambda row: row["t"])
        truth = self._truth
        decisions = [row for row in rows if row["type"] == "decision" and row["preempt_job"] and row["node"]]
        ongoing_s = sum(max(0.0, seconds - since_s) for since_s in self._blind.values())
        false, premature = _wrong_nodes(rows, truth)
        opened = [(row, _cause_of(row, truth.faults)) for row in rows if row["type"] == "incident"]
        incidents = Counter(index for _, index in opened)
        return Score(
            name=name,
            node_months=nodes * seconds / MONTH_S,
            faults=[
                msgspec.structs.replace(_found(rows, fault, truth.faults), incidents=incidents[index])
                for index, fault in enumerate(truth.faults)
            ],
            false_nodes=false,
            premature_nodes=premature,
            preemptions=len(decisions),
            unnecessary=[self._describe(row) for row in decisions if not _is_justified(row, truth.faults)],
            evicted=len({row["node"] for row in decisions}),
            evicted_max=truth.counts.evictions_max,
            incidents=len(opened),
            causes=min(len(truth.faults), truth.counts.incidents or len(truth.faults)),
            stray=[self._describe(row) for row, index in opened if index is None],
            blind_node_s=self._blind_s + ongoing_s,
            node_s=nodes * seconds,
        )

    def _describe(self, row: Line) -> str:
        node, t_s = row["node"], row["t"]
        before = [(n.t, n.cause) for n in self._truth.noise if n.node == node and n.t <= t_s]
        before += [(f.t, f.cause or f.kind) for f in self._truth.faults if node in f.members() and f.t <= t_s]
        after = f", after {max(before)[1]} at {max(before)[0]:.0f} s" if before else ""
        return f"{node or 'several nodes'} at {t_s:.0f} s: {row['kind']} [{row['rule']}]{after}"


def total(scores: Iterable[Score]) -> Score:
    """Combine the scores of several recordings."""
    scores = list(scores)
    caps = [score.evicted_max for score in scores if score.evicted_max is not None]
    return Score(
        name="total",
        node_months=sum(score.node_months for score in scores),
        faults=[found for score in scores for found in score.faults],
        false_nodes=[f"{score.name}/{node}" for score in scores for node in score.false_nodes],
        premature_nodes=[f"{score.name}/{node}" for score in scores for node in score.premature_nodes],
        preemptions=sum(score.preemptions for score in scores),
        unnecessary=[f"{score.name}: {text}" for score in scores for text in score.unnecessary],
        evicted=sum(score.evicted for score in scores),
        evicted_max=sum(caps) if len(caps) == len(scores) else None,
        incidents=sum(score.incidents for score in scores),
        causes=sum(score.causes for score in scores),
        stray=[f"{score.name}: {text}" for score in scores for text in score.stray],
        blind_node_s=sum(score.blind_node_s for score in scores),
        node_s=sum(score.node_s for score in scores),
    )


def _accepted(row: Line, fault: Fault) -> bool:
    if row["kind"] in (None, "none", "not_applicable") or row["t"] < fault.t - _EARLY_S:
        return False
    if not row["node"]:
        if not fault.nodes:
            return False
    elif row["node"] not in fault.members():
        return False
    if fault.preempt_job and not fault.group_cap and not row["preempt_job"]:
        return False
    if not (
        row["kind"] == fault.kind or row["kind"] in fault.also or (fault.any_kind and row["preempt_job"])
    ):
        return False
    device = row["device"] or ""
    other = device.startswith(("gpu:", "nic:")) and device != fault.device
    return not (other and fault.device not in ("", "node"))


def _found(rows: list[Line], fault: Fault, faults: list[Fault]) -> Found:
    """Find the first line that reports the fault, before the same kind of fault recurs on its node."""
    same = [
        other.t
        for other in faults
        if other is not fault and (other.node, other.kind) == (fault.node, fault.kind) and other.t > fault.t
    ]
    end_s = min(same, default=math.inf)
    for row in rows:
        if row["t"] < end_s and _accepted(row, fault):
            named = fault.device in ("", "node") or row["device"] in (fault.device, fault.pci)
            return Found(fault=fault, delay_s=max(0.0, row["t"] - fault.decisive_t), device_named=named)
    return Found(fault=fault, delay_s=None)


def _cause_of(row: Line, faults: list[Fault]) -> int | None:
    """Return the index of the fault that explains an incident: one of its kind first, then the latest."""
    candidates = []
    for index, fault in enumerate(faults):
        if not (row["node"] in fault.members() if row["node"] else fault.nodes):
            continue
        same = row["kind"] == fault.kind or row["kind"] in fault.also
        begun = row["t"] >= fault.t - _EARLY_S
        over = fault.until_t is not None and row["t"] > fault.until_t + _AFTER_S
        if not over and (begun or (row["kind"] == fault.kind and row["t"] >= fault.t - _BEFORE_S)):
            candidates.append((begun, same, -abs(row["t"] - fault.t), index))
    return max(candidates)[-1] if candidates else None


def _wrong_nodes(rows: list[Line], truth: Truth) -> tuple[list[str], list[str]]:
    """Return the nodes that were preempted wrongly, and those preempted too early."""
    begin_s: dict[str, float] = {}
    for fault in truth.faults:
        if fault.preempt_job:
            for node in fault.members():
                begin_s[node] = min(begin_s.get(node, math.inf), _from_s(fault))
    first: dict[str, float] = {}
    for row in rows:
        if row["preempt_job"] and row["node"]:
            first.setdefault(row["node"], row["t"])
    spared = set(truth.must_not_preempt)
    false = sorted(node for node in first if node in spared or node not in begin_s)
    early = sorted(n for n, t in first.items() if n not in false and t < begin_s[n] - _EARLY_S)
    return false, early


def _from_s(fault: Fault) -> float:
    return fault.t if fault.preempt_from is None else fault.preempt_from


def _is_justified(row: Line, faults: list[Fault]) -> bool:
    """Return whether a fault that requires preemption is active on the line's node at its time."""
    return any(
        fault.preempt_job
        and row["node"] in fault.members()
        and _from_s(fault) - _EARLY_S <= row["t"] <= (math.inf if fault.until_t is None else fault.until_t)
        for fault in faults
    )


def quantile(ordered: list[float], share: float) -> float | None:
    """Return the nearest-rank quantile of sorted values, or None if there are none."""
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else None


def upper_bound(events: int, trials: int, confidence: float = 0.95) -> float | None:
    """Return the exact one-sided upper confidence bound of a proportion (Clopper-Pearson).

    This is the p at which P(at most `events`) is 1 - confidence.
    """
    if not trials:
        return None
    if events >= trials:
        return 1.0
    low, high = events / trials, 1.0
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if _at_most(events, trials, middle) > 1 - confidence else (low, middle)
    return high


def _at_most(events: int, trials: int, p: float) -> float:
    """Return the binomial probability of at most `events` events."""
    if p <= 0 or p >= 1:
        return float(p <= 0)
    log_factorial = math.lgamma(trials + 1)
    terms = (
        log_factorial
        - math.lgamma(k + 1)
        - math.lgamma(trials - k + 1)
        + k * math.log(p)
        + (trials - k) * math.log1p(-p)
        for k in range(events + 1)
    )
    return math.fsum(math.exp(term) for term in terms)
