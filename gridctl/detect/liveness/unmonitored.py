"""Detect devices that are still listed but return no values: unknown, never healthy."""

from collections.abc import Iterator, Mapping

from gridagent.signals.values import number
from gridctl.detect.hardware.gpu import Cleared
from gridctl.model.findings import Finding
from gridctl.rules.tables import Blindness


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
