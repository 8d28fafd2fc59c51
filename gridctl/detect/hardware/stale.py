"""Recognize replayed kernel lines from before a reboot or repair, which were already acted on.

Reading a log from its start reports old lines again; that once kept a node drained forever
(github.com/Azure/azurehpc pull 648). A line's age comes from its own timestamp: the newest line with each
kind of timestamp defines "now".
"""

from gridagent.common.signals.lines import unwrap

#: A line must be this much older than the reference time to count as earlier.
SLACK_S = 60.0
#: Longest time that firmware and kernel take before the agent of a new boot sends its first record.
BOOT_MAX_S = 1800.0


class Stale:
    """Track the timestamps of one node's kernel lines. 100 bytes per node."""

    __slots__ = ("_boot_s", "_now", "_since_s", "_uptime_ahead_s")

    def __init__(self) -> None:
        self._now: dict[str, float] = {}  #: kind of timestamp -> its offset from the time of the report
        self._boot_s = float("-inf")
        self._since_s = float("-inf")
        self._uptime_ahead_s: float | None = None  #: the offset of uptime stamps in the previous boot

    def booted(self, t_s: float) -> None:
        """Record a new boot, first seen at `t_s`: uptime starts again."""
        self._boot_s = self._since_s = t_s
        self._uptime_ahead_s = self._now.pop("uptime_s", None)

    def repaired(self, t_s: float) -> None:
        """Record a repair: lines from before `t_s` are stale."""
        self._since_s = t_s

    def stale_reason(self, t_s: float, line: str) -> str:
        """Return why a line is stale; "" if it is current or has no timestamp."""
        record = unwrap(line)
        for kind in ("uptime_s", "t_unix_s", "year_s"):
            stamp = getattr(record, kind)
            if stamp is None:
                continue
            beyond = kind == "uptime_s" and stamp > t_s - self._boot_s + BOOT_MAX_S
            if beyond and not self._clock_kept_running(t_s, stamp):
                return f"its timestamp ({stamp:.0f} s since boot) is from an earlier boot"
            ahead_s = stamp - t_s
            known_s = self._now.get(kind)
            # Clocks drift apart slowly, in either direction.
            if known_s is None or ahead_s > known_s - SLACK_S:
                self._now[kind] = known_s = ahead_s
            if t_s - (known_s - ahead_s) < self._since_s - SLACK_S - self._boot_slack():
                return f"it is {known_s - ahead_s:.0f} s old, from before the last reboot or repair"
        return ""

    def _clock_kept_running(self, t_s: float, stamp: float) -> bool:
        """Return whether the stamp is of this boot, by a clock that kept running (container, kexec)."""
        if self._uptime_ahead_s is None:
            return False
        return self._boot_s <= stamp - self._uptime_ahead_s <= t_s + SLACK_S

    def _boot_slack(self) -> float:
        return BOOT_MAX_S if self._since_s == self._boot_s else 0.0
