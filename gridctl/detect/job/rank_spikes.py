"""Find a rank whose loss jumps while the others' does not. That is a reason to test its GPU. Pure."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from gridagent.common.signals.values import number

#: A rank's usual range is known after this many losses, and follows about as many.
_STEPS = 20
#: A spike is this many mean deviations above the mean, and at least this share of it.
_DEVIATIONS, _SHARE_MIN = 10.0, 0.5
#: Ranks report in batches, so the others' losses of a step may come this much later.
_SETTLE_S = 3.0
_RANKS_MAX = 1 << 17


@dataclass(slots=True)
class _Range:
    mean: float
    deviation: float = 0.0
    count: int = 1


class RankSpikes:
    """Takes the progress reports of all jobs."""

    def __init__(self) -> None:
        self._ranges: dict[tuple[str, int], _Range] = {}
        self._spikes: dict[tuple[str, float], tuple[float, dict[int, str]]] = {}  #: job, step -> when, nodes

    def feed(self, now_s: float, node: str, v: Mapping[str, Any]) -> None:
        job, rank, step, loss = v.get("job"), v.get("rank"), number(v.get("step")), number(v.get("loss"))
        if not (isinstance(job, str) and isinstance(rank, int)) or step is None:
            return
        if (usual := self._ranges.get((job, rank))) is None or loss is None:
            # A loss that is not finite arrives like one that is not reported.
            if usual and usual.count >= _STEPS:
                self._spikes.setdefault((job, step), (now_s, {}))[1][rank] = node
            self._ranges.pop((job, rank), None)
            if loss is not None and len(self._ranges) < _RANKS_MAX:
                self._ranges[job, rank] = _Range(loss)
            return
        rise = loss - usual.mean
        if usual.count >= _STEPS and rise > max(_DEVIATIONS * usual.deviation, _SHARE_MIN * abs(usual.mean)):
            self._spikes.setdefault((job, step), (now_s, {}))[1][rank] = node
        usual.count += 1
        weight = 1 / min(usual.count, _STEPS)
        usual.mean += weight * rise
        usual.deviation += weight * (abs(rise) - usual.deviation)

    def take(self, now_s: float) -> Iterator[tuple[str, int, str]]:
        """Yield job, rank and reason for each step at which only the ranks of one node had a spike."""
        for (job, step), (since_s, nodes) in list(self._spikes.items()):
            if now_s - since_s >= _SETTLE_S:
                del self._spikes[job, step]
                others = any(name == job and rank not in nodes for name, rank in self._ranges)
                if others and len(set(nodes.values())) == 1:
                    yield job, min(nodes), f"the loss of rank {min(nodes)} alone jumped at step {step:.0f}"
