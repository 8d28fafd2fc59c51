"""Warn early that host memory is about to run out. GPU memory is full by design, so it is not checked."""

from collections.abc import Iterator, Mapping

from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding
from gridctl.rules.tables import MemoryTrend

_LAYER = "trend"


class Memory:
    """Track the available memory of one node."""

    __slots__ = ("_limits", "_node", "_samples", "_total_mib", "_warned")

    def __init__(self, limits: MemoryTrend, node: str) -> None:
        self._limits = limits
        self._node = node
        self._samples: list[tuple[float, float]] = []
        self._total_mib = 0.0  #: as reported, else the most that was ever free
        self._warned = False

    def feed(self, t_unix_s: float, values: Mapping[str, object]) -> Iterator[Finding | Cleared]:
        """Process one sample of the node."""
        free_mib, limits = number(values.get("mem_avail_mib")), self._limits
        if free_mib is None:
            return
        self._total_mib = max(self._total_mib, number(values.get("mem_total_mib")) or 0.0)
        if not self._keep(t_unix_s, free_mib) or len(self._samples) < limits.samples:
            return
        third = limits.samples // 3
        plenty = free_mib > limits.share * self._total_mib
        if plenty and not self._warned:
            return
        (early_s, early), (_, middle), (late_s, late) = (
            _medians(self._samples[part * third : (part + 1) * third]) for part in range(3)
        )
        falls = early > middle > late and late_s > early_s
        if self._warned:
            if not falls:
                self._warned = False
                yield Cleared("host_oom", "node", _LAYER)
            return
        if not falls:
            return
        left_s = late * (late_s - early_s) / (early - late)
        if left_s <= limits.left_s:
            self._warned = True
            yield self._finding(t_unix_s, free_mib, left_s)

    def try_skip(self, t_unix_s: float, value: object) -> bool:
        """Record the free memory if it is ample and no warning is active; return False if `feed` must run."""
        free_mib = number(value)
        if free_mib is None:
            return True
        if self._warned or free_mib <= self._limits.share * max(self._total_mib, free_mib):
            return False
        self._keep(t_unix_s, free_mib)
        return True

    def _keep(self, t_unix_s: float, free_mib: float) -> bool:
        """Keep the sample unless it follows the last one too closely; return whether it was kept."""
        self._total_mib = max(self._total_mib, free_mib)
        if self._samples and 0 <= t_unix_s - self._samples[-1][0] < self._limits.every_s:
            return False
        self._samples = [*self._samples[-(self._limits.samples - 1) :], (t_unix_s, free_mib)]
        return True

    def _finding(self, t_unix_s: float, free_mib: float, left_s: float) -> Finding:
        share = free_mib / self._total_mib
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device="node",
            kind="host_oom",
            severity="warning",
            action="manual_review",
            why=[
                f"{free_mib:.0f} MiB ({share:.0%}) free and falling: runs out in {left_s:.0f} s at this rate"
            ],
            rule="memory.trend",
            layer=_LAYER,
            fault="app",
        )


def _medians(samples: list[tuple[float, float]]) -> tuple[float, float]:
    times, values = zip(*samples, strict=True)
    return sorted(times)[len(times) // 2], sorted(values)[len(values) // 2]
