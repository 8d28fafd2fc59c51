"""Detect GPUs that are missing from a node's samples or return no values: unknown, never healthy."""

from collections.abc import Iterator, Mapping

from gridagent.common.plural import plural
from gridagent.common.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.health.findings import Finding
from gridctl.rules.tables import Blindness

_LAYER = "presence"
#: A gap between samples counts only if it is this many times the longest earlier gap.
_LONGER = 3.0


class MissingGpus:
    """Track when each GPU of one node was last sampled, by the reader's clock."""

    __slots__ = ("_first_unix_s", "_limits", "_longest_s", "_node", "_pauses", "_reported", "seen_unix_s")

    def __init__(self, node: str, limits: Blindness) -> None:
        self._node = node
        self._limits = limits
        self.seen_unix_s: dict[str, float] = {}  #: GPU -> time of its last sample, whatever its values
        self._first_unix_s: float | None = None  #: time of the first check
        self._pauses: dict[str, float] = {}  #: GPU -> gap at the last check
        self._longest_s = 0.0  #: longest gap that has ended
        self._reported: dict[str, str] = {}  #: device -> kind

    def reset_gaps(self, now_unix_s: float) -> None:
        """Reset the gaps: while the whole node is silent, missing GPU samples mean nothing."""
        self.seen_unix_s = dict.fromkeys(self.seen_unix_s, now_unix_s)

    def check(self, now_unix_s: float, gpus: int) -> Iterator[Finding | Cleared]:
        """Check a reporting node for missing GPUs. `gpus`: the expected number, or 0 if unknown."""
        if not self.seen_unix_s:
            return
        self._first_unix_s = now_unix_s if self._first_unix_s is None else self._first_unix_s
        pauses = {name: now_unix_s - at_unix_s for name, at_unix_s in self.seen_unix_s.items()}
        ended = [was_s for name, was_s in self._pauses.items() if pauses[name] < was_s]
        self._longest_s = max([self._longest_s, *(was_s for was_s in ended if was_s <= self._limit_s())])
        self._pauses = pauses
        limit_s = self._limit_s()
        gone = sorted(name for name, pause_s in pauses.items() if pause_s > limit_s)
        now = dict.fromkeys(["node"] if len(gone) == len(pauses) > 1 else gone, "missing_data")
        if len(pauses) < gpus and now_unix_s - self._first_unix_s >= self._limits.absent_s:
            now.setdefault("node", "gpu_count_mismatch")
        for device in [device for device, kind in self._reported.items() if now.get(device) != kind]:
            yield Cleared(self._reported.pop(device), device, _LAYER)
        for device in [device for device in now if device not in self._reported]:
            self._reported[device] = now[device]
            few = f"samples cover {plural(len(pauses), 'GPU')}, but the node has {gpus}"
            why = (
                f"no sample of {' or '.join(gone)} for {limit_s:.0f} s while the node reports: state unknown"
            )
            mismatch = now[device] == "gpu_count_mismatch"
            yield self._finding(now_unix_s, device, now[device], few if mismatch else why)

    def _limit_s(self) -> float:
        return max(self._limits.absent_s, _LONGER * self._longest_s)

    def _finding(self, t_unix_s: float, device: str, kind: str, why: str) -> Finding:
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=device,
            kind=kind,
            severity="warning",
            action="manual_review" if kind == "missing_data" else "drain_and_diagnose",
            when="none" if kind == "missing_data" else "after_job",
            why=[why],
            rule="blind.absent" if kind == "missing_data" else "blind.count",
            layer=_LAYER,
            fault="monitor" if kind == "missing_data" else "node",
        )


class UnmonitoredGpus:
    """Track which GPUs of one node return no values when the agent polls them."""

    def __init__(self, node: str, limits: Blindness) -> None:
        self._node = node
        self._limits = limits
        self._empty_samples: dict[str, int] = {}  #: device -> consecutive samples without any value
        self._had_values: set[str] = set()
        self._all = False
        self._single: set[str] = set()
        self.changed = True  #: whether the last sample changed any state

    def feed(self, t_unix_s: float, device: str, values: Mapping[str, object]) -> Iterator[Finding | Cleared]:
        """Process one sample of a GPU."""
        self.changed = bool(self._empty_samples.get(device, 1) or self._all or device in self._single)
        if any(number(value) is not None for value in values.values()):
            yield from self._clear(device)
            return
        if not values:
            return  # the sample only shows that the device exists
        self.changed = True
        self._empty_samples[device] = count = self._empty_samples.get(device, 0) + 1
        if self._all:
            return
        silent = [count >= self._limits.node_samples for count in self._empty_samples.values()]
        if len(silent) > 1 and all(silent):
            self._all = True
            why = f"no values from any of {len(silent)} GPUs in {self._limits.node_samples} samples: unknown"
            yield self._finding(t_unix_s, "node", why, "blind.node")
        elif count >= self._limits.device_samples and device not in self._single:
            self._single.add(device)
            since = "" if device in self._had_values else ", and none since its agent started"
            why = f"no values in {count} samples{since}: state unknown"
            yield self._finding(t_unix_s, device, why, "blind.device")

    def answers(self, device: str) -> bool:
        """Return whether the GPU's last sample had a value."""
        return self._empty_samples.get(device) == 0

    def _clear(self, device: str) -> Iterator[Cleared]:
        self._empty_samples[device] = 0
        self._had_values.add(device)
        if device in self._single:
            self._single.discard(device)
            yield Cleared("missing_data", device)
        if self._all:
            self._all = False
            yield Cleared("missing_data", "node")

    def _finding(self, t_unix_s: float, device: str, why: str, rule: str) -> Finding:
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=device,
            kind="missing_data",
            severity="warning",
            action="manual_review",
            why=[why],
            rule=rule,
            layer="device",
            fault="monitor",
        )
