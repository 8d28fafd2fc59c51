"""Detect faults that a reboot only hides: the same GPU falls off the bus again, or its memory fails again.

The rules and limits are those of `gridctl diagnose`. They change the action for the GPU, never whether a job
moves.
"""

from msgspec.structs import replace

from gridctl.model.health.findings import Finding
from gridctl.rules.hardware import hardware

#: kind -> the rule, and the name of its threshold in [repeat] of hardware.toml
_RULES = {
    "gpu_lost": ("gpu_lost.repeat", "losses"),
    "ecc_uncorrectable_dram": ("memory.repeat", "memory_boots"),
}
_KEPT_MAX = 256
_DAY_S = 86400.0


class RepeatFaults:
    """Track one node's faults across boots. A repair starts a new instance."""

    def __init__(self) -> None:
        self._seen_unix_s: dict[tuple[str, str, str], float] = {}  #: by address, kind and boot

    def escalate(self, found: Finding, boot: str) -> Finding:
        """Escalate the action if earlier boots had the same fault. A site override is left as it is."""
        if found.kind not in _RULES or not found.pci or found.rule.endswith("+site"):
            return found
        self._seen_unix_s[found.pci, found.kind, boot] = found.t_unix_s
        if len(self._seen_unix_s) > _KEPT_MAX:
            del self._seen_unix_s[next(iter(self._seen_unix_s))]
        since_unix_s = found.t_unix_s - hardware().limit("repeat", "window_days") * _DAY_S
        boots = sum(
            key[:2] == (found.pci, found.kind) and t_unix_s >= since_unix_s
            for key, t_unix_s in self._seen_unix_s.items()
        )
        name, limit = _RULES[found.kind]
        if boots < hardware().limit("repeat", limit):
            return found
        row = hardware().rules[name]
        leaves = found.preempt_job and not row.preempt
        return replace(
            found,
            action=f"evacuate_and_{row.action}" if leaves else row.action,
            why=[*found.why, f"in {boots} boots: {row.meaning} ({name})"],
        )
