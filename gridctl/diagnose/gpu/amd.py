"""Diagnose AMD GPUs from the kernel log. The worst event decides; a successful reset clears nothing."""

from collections.abc import Iterator

from gridagent.common.signals.amd import AmdEvent
from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.classify import AMD_RULES
from gridctl.rules.diagnosis import clean, rule

_DEVICES_MAX = 1024
_KNOWN_MAX = 65_536
_FEW = 4


class _Device:
    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self.lines = 0
        self.evidence: list[str] = []


class Amd:
    """Collect the events of all AMD GPUs of all nodes."""

    def __init__(self) -> None:
        self._devices: dict[str, dict[str, _Device]] = {}  #: node -> address -> GPU
        self._known = 0  #: GPUs of all nodes
        self._last: dict[str, str] = {}  #: node -> the GPU that was named last

    def take(self, host: str, event: AmdEvent, message: str) -> None:
        """Process one line. A line that names no GPU belongs to the one that was named last."""
        pci = event.pci or self._last.get(host, "")
        if event.pci and len(self._last) < _DEVICES_MAX:
            self._last[host] = event.pci
        if host not in self._devices and len(self._devices) >= _DEVICES_MAX:
            return
        devices = self._devices.setdefault(host, {})
        if pci not in devices and (len(devices) >= _DEVICES_MAX or self._known >= _KNOWN_MAX):
            return
        if event.pci and "" in devices:  # a ring timeout is logged before its GPU is named
            self._known -= pci in devices
            devices[pci] = devices.pop("")
        if pci not in devices:
            self._known += 1
            devices[pci] = _Device()
        device = devices[pci]
        device.counts[event.says] = device.counts.get(event.says, 0) + event.count
        device.lines += 1
        if len(device.evidence) < _FEW:
            device.evidence.append(clean(message))

    def reboot(self, host: str) -> None:
        """Forget a node's events from before a reboot."""
        self._known -= len(self._devices.pop(host, {}))

    def findings(self) -> Iterator[Diagnosis]:
        """Yield one diagnosis per node and rule, with the GPUs as its events."""
        found: dict[tuple[str, str], list[tuple[str, _Device]]] = {}
        for host, known in self._devices.items():
            for pci, device in known.items():
                name = next(
                    (name for event_type, name in AMD_RULES.items() if device.counts.get(event_type)), None
                )
                if name is not None:
                    found.setdefault((host, name), []).append((pci, device))
        for (host, name), devices in found.items():
            events: list[dict[str, object]] = [
                {"pci": pci or None, **({"node": host} if host else {}), **device.counts}
                for pci, device in devices
            ]
            yield rule(
                name,
                devices[0][1].evidence,
                pci=devices[0][0],
                count=len(devices),
                lines=sum(device.lines for _, device in devices),
                events=events,
            )
