"""Pair nodes for their test, and conclude from the pairs' reports which node or link is at fault. Pure.

A pair that fails does not say which of the two is to blame. So each of them is paired again, with a node that
has passed. A node is blamed only if it has failed twice, and once of those with such a node.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from statistics import median_low
from typing import NamedTuple

from gridagent.wire import node_test as wire
from gridagent.wire.node_test import NodeReport
from gridctl.model.fleet import join_names
from gridctl.model.health.node_tests import FAILED, PASSED, SLOW, UNKNOWN, NodeResult

#: Two rounds are enough if half of the nodes pass the first. Three nodes need three.
ROUNDS_MAX = 4
#: Times of the usual. Links differ more by design, as between racks.
_SLOW_PRODUCT, _SLOW_COLLECTIVES = 2.0, 3.0
#: A CPU is shared with other work, so it must also be slower by this much.
_CPU_NOISE_S = 0.05


class Trial(NamedTuple):
    """One node's side of one round."""

    node: str
    partner: str  #: "": it had none
    report: NodeReport


class Findings:
    """All trials of one test so far.

    Args:
        kinds: each node that may take part -> its tenant and model of GPU. Only nodes of one kind are paired.
    """

    def __init__(self, targets: Sequence[str], kinds: Mapping[str, str]) -> None:
        self._targets = targets
        self._kinds = kinds
        self._trials: dict[str, list[Trial]] = {name: [] for name in kinds}
        self._usual_s: dict[tuple[str, str], float] = {}  #: by kind and part

    def add(self, trials: Collection[Trial]) -> None:
        """Take in a round. A pair of which one side could not take part counts as two nodes alone."""
        sides = {trial.node: trial.report for trial in trials}
        for trial in trials:
            other = sides.get(trial.partner)
            if other is None or other.gave_way or other.product.state != wire.PASSED:
                trial = _without_collectives(trial) if trial.partner else trial
            self._trials[trial.node].append(trial)
        times_s: dict[tuple[str, str], list[float]] = {}
        for name, own in self._trials.items():
            for trial in own:
                for part, took_s in _times_s(trial):
                    times_s.setdefault((self._kinds[name], part), []).append(took_s)
        self._usual_s = {key: median_low(found) for key, found in times_s.items()}

    def has_run(self, node: str) -> bool:
        """Return whether the node has been through a round."""
        return bool(self._trials[node])

    def next_pairs(self) -> list[tuple[str, str]]:
        """Return the next round, which is empty at the end. A node that is alone has no partner."""
        undecided = [name for name in self._targets if not self._is_decided(name)]
        untried = [name for name in self._kinds if not self.has_run(name) and name not in self._targets]
        good = [name for name in self._kinds if self._is_good(name)]
        free = dict.fromkeys([*good, *undecided, *untried])  # the best partners first
        pairs = []
        for name in undecided:
            if name not in free:
                continue
            tried = {name, *(trial.partner for trial in self._trials[name])}
            fitting = (other for other in free if other not in tried)
            partner = next((other for other in fitting if self._kinds[other] == self._kinds[name]), "")
            if partner or not self.has_run(name):
                pairs.append((name, partner))
                del free[name]
                free.pop(partner, None)
        return pairs or self._partners_together(undecided)

    def _partners_together(self, undecided: list[str]) -> list[tuple[str, str]]:
        """A node that has failed with all partners is at fault only if those work with each other."""
        for name in undecided:
            partners = [trial.partner for trial in self._paired(name) if trial.partner]
            if len(partners) > 1 and all(t.partner != partners[1] for t in self._trials[partners[0]]):
                return [(partners[0], partners[1])]
        return []

    def results(self) -> list[NodeResult]:
        """Return the verdict on each of the targets."""
        checks = [trial.report.check.state for name in self._targets for trial in self._trials[name][:1]]
        is_shared = len(checks) > 1 and set(checks) == {wire.WRONG}
        found = []
        for name in self._targets:
            verdict, why = self._verdict(name)
            found.append(NodeResult(node=name, verdict=verdict, why=why, is_shared=is_shared))
        return found

    def _is_decided(self, name: str) -> bool:
        trials = self._trials[name]
        if not trials:
            return False
        if self._own_fault(name) or trials[-1].report.product.state != wire.PASSED:
            return True
        return self._is_good(name) or bool(self._repeated_trouble(name))

    def _is_good(self, name: str) -> bool:
        has_passed = any(trial.partner and not self._trouble(trial) for trial in self._paired(name))
        return has_passed and not self._own_fault(name)

    def _paired(self, name: str) -> list[Trial]:
        """Return the trials whose collectives have run, with a partner or among the node's own devices."""
        return [trial for trial in self._trials[name] if trial.report.collectives.state != wire.SKIPPED]

    def _own_fault(self, name: str) -> str:
        """Return what is wrong whatever the partner. An error may be a set-up's, if no node does better."""
        for report in (trial.report for trial in self._trials[name]):
            for part_name in ("product", "check"):
                part = getattr(report, part_name)
                if part.state == wire.WRONG or (part.state == wire.ERROR and self._anyone_passed(part_name)):
                    return str(part.why)
        return ""

    def _anyone_passed(self, part_name: str) -> bool:
        reports = (trial.report for trials in self._trials.values() for trial in trials)
        return any(getattr(report, part_name).state == wire.PASSED for report in reports)

    def _trouble(self, trial: Trial) -> tuple[str, str] | None:
        """Return `FAILED` or `SLOW`, and why; None for a trial that has gone well."""
        report, partner = trial.report, f" with {trial.partner}" if trial.partner else ""
        if report.collectives.state != wire.PASSED:
            return FAILED, f"its collectives{partner} have failed ({report.collectives.why})"
        noise_s = _CPU_NOISE_S if report.device == "cpu" else 0.0
        for part, took_s in _times_s(trial):
            usual_s = self._usual_s[self._kinds[trial.node], part]
            factor = _SLOW_PRODUCT if part == "product" else _SLOW_COLLECTIVES
            if took_s > max(factor * usual_s, usual_s + noise_s):
                what = "a matrix product" if part == "product" else f"an all-reduce{partner}"
                return SLOW, f"{what} takes {took_s / usual_s:.1f} times as long as on the others"
        return None

    def _repeated_trouble(self, name: str) -> tuple[str, str] | None:
        trials = self._paired(name)
        with_good = [trial for trial in trials if trial.partner and self._is_good(trial.partner)]
        if len(trials) < 2 or not with_good or self._is_good(name):
            return None
        return self._trouble(with_good[-1])

    def _verdict(self, name: str) -> tuple[str, str]:
        if why := self._own_fault(name):
            return FAILED, why
        if trouble := self._repeated_trouble(name):
            return trouble
        reports = [trial.report for trial in self._trials[name]]
        passed, doubts = _site_check(reports)
        troubles = [found[1] for found in map(self._trouble, self._paired(name)) if found]
        if self._is_good(name):
            partners = join_names(t.partner for t in self._paired(name) if t.partner and not self._trouble(t))
            passed = ["a matrix product", f"collectives with {partners}", *passed]
            links = [f"only the link has a fault: {why}" for why in self._link_troubles(name)]
            return UNKNOWN if doubts or links else PASSED, "; ".join([*doubts, *links] or [", ".join(passed)])
        if any(report.product.state == wire.PASSED for report in reports):
            passed.insert(0, "a matrix product")
            doubts.append(f"{troubles[-1]}, and no other pair could show why" if troubles else _NO_PARTNER)
        else:
            doubts.append(next((report.product.why for report in reports if report.product.why), _GAVE_WAY))
        return UNKNOWN, "; ".join(doubts) + (f". It has passed {' and '.join(passed)}" if passed else "")

    def _link_troubles(self, name: str) -> Iterator[str]:
        """Two nodes that are both good have failed together. Slowness just once is only noise."""
        for trial in self._paired(name):
            trouble = self._trouble(trial)
            if trouble and trouble[0] == FAILED and trial.partner and self._is_good(trial.partner):
                yield trouble[1]


_NO_PARTNER = "its links are not tested, for lack of an idle partner"
_GAVE_WAY = "a job has needed it, or its partner"


def _site_check(reports: Sequence[NodeReport]) -> tuple[list[str], list[str]]:
    """Return the check's name if it has passed, and else why its result is unknown."""
    check = next((report.check for report in reports if report.check != wire.Part()), None)
    if check is None:
        return [], []
    return (["the site's check"], []) if check.state == wire.PASSED else ([], [check.why])


def _without_collectives(trial: Trial) -> Trial:
    report = trial.report
    return trial._replace(report=NodeReport(report.device, report.product, wire.Part(), report.check))


def _times_s(trial: Trial) -> Iterator[tuple[str, float]]:
    if trial.report.product.state == wire.PASSED:
        yield "product", trial.report.product.took_s
    if trial.partner and trial.report.collectives.state == wire.PASSED:
        yield "collectives", trial.report.collectives.took_s
