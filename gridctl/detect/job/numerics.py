"""Find the rank on which a non-finite loss began, and check its GPU for a memory error.

Either sign alone moves no job: a bad batch also begins on one rank, and most memory errors are contained. The
two are independent, so together they justify isolating the rank.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding

KIND = "numerical_corruption"
_LAYER, _BOTH_LAYER = "progress", "progress+memory"
_MEMORY_KINDS = (
    "ecc_contained",
    "ecc_uncontained",
    "ecc_uncorrectable_dram",
    "ecc_corrected_rate",
    "row_remap_pending",
    "row_remap_failure",
)
_JOBS_MAX = 1024
_RANKS_MAX = 1 << 17
#: An unreported loss looks like a non-finite one, so a rank must have reported this many in a row before.
_FINITE_MIN = 2

NodeFinding = tuple[str, Finding | Cleared]


class _Rank:
    __slots__ = ("began_s", "began_step", "finite", "finite_step", "heard_s", "lost", "node", "step")

    def __init__(self, node: str) -> None:
        self.node = node
        self.step = self.finite_step = self.began_step = float("-inf")
        self.finite = 0  #: losses in a row that were finite, before any that were not
        self.lost = 0  #: losses in a row that were not
        self.began_s = 0.0  #: by the node's clock
        self.heard_s = 0.0  #: by the reader's clock


class _Origin:
    """Where a non-finite loss began: the ranks `numbers` of one node, the first of which is `rank`."""

    def __init__(self, job: str, numbers: list[int], rank: _Rank, now_s: float) -> None:
        self.job, self.numbers, self.rank = job, numbers, rank
        self.began_s, self.found_s = rank.began_s, now_s
        where = f"on rank {', '.join(map(str, numbers))} at step {rank.began_step:.0f}"
        self.why = f"the loss of {job} stopped being finite {where}, while it still was on the others"
        self.isolated = False


class Numerics:
    """Compare the ranks' losses. `gpus`: (job, rank) -> its GPUs' numbers, where the agents report them."""

    def __init__(self, steps: int, last_report_s: float, window_s: float) -> None:
        self.gpus: dict[tuple[str, int], list[int]] = {}
        self._steps = steps
        self._last_report_s = last_report_s
        self._window_s = window_s
        self._jobs: dict[str, dict[int, _Rank]] = {}
        self._unsettled: dict[str, float] = {}  #: job -> when a rank's loss last stopped being finite
        self._origins: dict[str, _Origin] = {}  #: by node

    def feed(self, t_s: float, now_s: float, node: str, v: Mapping[str, Any]) -> None:
        """Process one progress report. `t_s` is by the node's clock, `now_s` by the reader's."""
        job, index, step = v.get("job"), v.get("rank"), number(v.get("step"))
        if not isinstance(job, str) or not isinstance(index, int) or step is None:
            return
        if (ranks := self._jobs.get(job)) is None:
            if len(self._jobs) >= _JOBS_MAX:
                del self._jobs[next(iter(self._jobs))]
            ranks = self._jobs[job] = {}
        rank = ranks.get(index)
        if rank is None or rank.node != node or step < rank.step:  # new, moved, or restarted
            if rank is None and len(ranks) >= _RANKS_MAX:
                return
            rank = ranks[index] = _Rank(node)
        rank.step, rank.heard_s = step, now_s
        if number(v.get("loss")) is not None:
            rank.finite, rank.finite_step, rank.lost = rank.finite + 1, step, 0
        elif rank.lost:
            rank.lost += 1
        elif rank.finite >= _FINITE_MIN:
            rank.lost, rank.began_s, rank.began_step = 1, t_s, step
            self._unsettled[job] = now_s
        else:
            rank.finite = 0

    def check(self, now_s: float, findings: Callable[[str], Sequence[Finding]]) -> Iterator[NodeFinding]:
        """Report new origins, and those whose GPU has a memory error. `findings`: a node's current ones."""
        for job, since_s in list(self._unsettled.items()):
            origin = self._origin(job, now_s)
            if origin or now_s - since_s > self._window_s:
                del self._unsettled[job]
            if origin and origin.rank.node not in self._origins:
                self._origins[origin.rank.node] = origin
                yield origin.rank.node, _origin_finding(origin, now_s)
        for node, origin in list(self._origins.items()):
            if not origin.isolated and (error := self._memory_error(origin, findings(node))):
                origin.isolated = True
                yield node, _isolating_finding(origin, error, now_s)
            current = self._jobs.get(origin.job, {}).get(origin.numbers[0])
            lasts = current is origin.rank and current.lost and now_s - current.heard_s <= self._window_s
            if now_s - origin.found_s > self._window_s and not lasts:
                del self._origins[node]
                yield node, Cleared(KIND, "node", _LAYER)

    def _origin(self, job: str, now_s: float) -> _Origin | None:
        """Return the only rank whose loss was not finite at a step at which most others' still was."""
        ranks = self._jobs.get(job, {})
        lost = sorted((rank.began_step, index) for index, rank in ranks.items() if rank.lost)
        if not lost:
            self._unsettled[job] = float("-inf")
            return None
        step, index = lost[0]
        rank = ranks[index]
        # One such step is normal with loss scaling, unless the job has ended on it.
        lasting = rank.lost >= self._steps or now_s - rank.heard_s > self._last_report_s
        # Ranks of one node may share a loss, as those of a tensor-parallel group do.
        alone = all(ranks[other].node == rank.node for began, other in lost if began == step)
        others = [r for r in ranks.values() if r.finite >= _FINITE_MIN and r.began_step != step]
        witnesses = sum(other.finite_step >= step for other in others)
        if not (lasting and alone and 2 * witnesses > len(others)):
            return None
        return _Origin(job, [other for began, other in lost if began == step], rank, now_s)

    def _memory_error(self, origin: _Origin, findings: Sequence[Finding]) -> Finding | None:
        gpus = {f"gpu:{gpu}" for rank in origin.numbers for gpu in self.gpus.get((origin.job, rank), ())}
        for found in findings:
            numbered = found.device.startswith("gpu:")
            of_gpu = found.device in gpus if gpus and numbered else numbered or found.layer == "kernel"
            goes_on = found.kind == "ecc_corrected_rate" and found.layer == "device"
            near = goes_on or abs(found.t_unix_s - origin.began_s) <= self._window_s
            if found.kind in _MEMORY_KINDS and of_gpu and near:
                return found
        return None


def _origin_finding(origin: _Origin, t_s: float) -> Finding:
    return Finding(
        t_unix_s=t_s,
        node=origin.rank.node,
        device="node",
        kind=KIND,
        severity="warning",
        action="run_ab_test",
        why=[f"{origin.why}: its data or its GPU may be the cause"],
        rule="progress.no-number.origin",
        layer=_LAYER,
        fault="unknown",
    )


def _isolating_finding(origin: _Origin, error: Finding, t_s: float) -> Finding:
    return Finding(
        t_unix_s=t_s,
        node=origin.rank.node,
        device=error.device,
        kind=KIND,
        severity="critical",
        action="isolate_suspect_rank",
        preempt_job=True,
        when="now",
        why=[
            f"{origin.why}, and its GPU has a memory error: two independent signs",
            *error.why,
            "the other ranks may have taken up the bad values: resume from a checkpoint before that step",
        ],
        raw=error.raw,
        rule="progress.no-number+memory",
        layer=_BOTH_LAYER,
        fault="node",
        pci=error.pci,
    )
