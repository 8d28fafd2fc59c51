"""Detect a lasting stream of corrected PCIe errors, in the kernel's lines or in its counter.

No data is lost, so this only warns. A burst, however large, is no stream: links retrain and devices reset.
"""

from collections.abc import Iterator

from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding, Suppressed
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import PcieStreamLimits

METRIC = "aer_cor_total"
#: The rule by which a single line is suppressed.
LINE_RULE = "pcie.corrected"
_RULE, _LAYER = "pcie.corrected_many", "pcie"


class PcieStream:
    """Count one node's corrected errors by minute."""

    __slots__ = ("_last_line", "_limits", "_minutes", "_node", "_reported", "_total", "changed")

    def __init__(self, node: str, limits: PcieStreamLimits) -> None:
        self._node = node
        self._limits = limits
        self._minutes: dict[
            int, list[float]
        ] = {}  #: minute -> [counted errors, lines]: the same errors twice
        self._total: float | None = None
        self._last_line: Suppressed | None = None
        self._reported = False
        self.changed = False  #: whether the last sample changed any state

    def sample(self, t_unix_s: float, total: float | None) -> Iterator[Finding]:
        """Process a reading of the node's counter."""
        last, self.changed = self._total, total is not None and total != self._total
        if total is None or not self.changed:
            return iter(())
        self._total = total
        return iter(()) if last is None or total < last else self._add(t_unix_s, total - last, 0)

    def line(self, line: Suppressed) -> Iterator[Finding]:
        """Process a kernel line about a corrected error."""
        self._last_line = line
        return self._add(line.t_unix_s, 0, 1)

    def expire(self, t_unix_s: float) -> Iterator[Cleared]:
        """End the finding once a whole window has passed without an error."""
        if self._reported and not self._recent(t_unix_s):
            self._reported, self._last_line = False, None
            yield Cleared(hardware().rules[_RULE].kind, "node", _LAYER)

    def _recent(self, t_unix_s: float) -> dict[int, list[float]]:
        window_s = self._limits.window_s
        return {at: counts for at, counts in self._minutes.items() if abs(t_unix_s - 60 * at) <= window_s}

    def _add(self, t_unix_s: float, errors: float, lines: int) -> Iterator[Finding]:
        minute = int(t_unix_s // 60)
        if minute not in self._minutes:
            self._minutes = {**self._recent(t_unix_s), minute: [0, 0]}
        self._minutes[minute][0] += errors
        self._minutes[minute][1] += lines
        if self._reported or len(self._minutes) < self._limits.minutes:
            return
        errors, logged = map(sum, zip(*self._minutes.values(), strict=True))
        if max(errors, logged) < self._limits.errors:
            return
        self._reported = True
        row, last = hardware().rules[_RULE], self._last_line
        seen = f"{errors:.0f} corrected PCIe errors" if errors >= logged else f"{logged:.0f} PCIe error lines"
        spread = f"in {len(self._minutes)} of the last {minute - min(self._minutes) + 1} minutes"
        where = f", the last from {last.device}" if last else ""
        yield Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device="node",
            kind=row.kind,
            severity=row.severity,
            action=row.action,
            when=row.when,
            why=[f"{seen} {spread}{where}: {row.meaning}"],
            raw=last.raw if last else [],
            rule=_RULE,
            layer=_LAYER,
            fault=row.fault,
        )
