"""What every device has told of itself last, and what it is, as the nodes' streams have it."""

from collections.abc import Iterable
from statistics import fmean
from typing import Any

from gridagent.signals.values import number
from gridagent.wire import StreamRecord
from gridctl.model.fleet import Sample

#: More devices than a node has are somebody's mistake.
DEVICES_MAX = 1024
#: What says which device it is. Not every sample tells it.
_ABOUT = ("pci", "uuid", "serial", "model")
#: What the journal calls otherwise.
_NAMES = {"model": "name"}
_TEXT_CHARS_MAX = 80
#: Collectives come in bursts: traffic is a mean over about so long.
_TRAFFIC_S = 60.0


class DeviceLog:
    """Fed by the followers, read by plans and runs that reset a device, and by what is journaled of nodes."""

    def __init__(self) -> None:
        self._newest: dict[str, dict[str, Sample]] = {}  #: node -> device -> its newest sample

    def feed(self, record: StreamRecord) -> None:
        """Takes a `sample` record; any other is passed over."""
        device, values = record.v.get("device"), record.v.get("v")
        if record.kind != "sample" or not isinstance(device, str) or not isinstance(values, dict):
            return
        known = self._newest.setdefault(record.node, {})
        if device in known or len(known) < DEVICES_MAX:
            about = {name: text for name in _ABOUT if isinstance(text := record.v.get(name), str) and text}
            before = known[device].about if device in known else {}
            if all(about[n] == before[n] for n in ("pci", "uuid") if n in about and n in before):
                about = before | about  # the same device
            is_link = "tx_bytes_total" in values and device in known
            traffic_gbps = _traffic_gbps(known[device], record.t_unix_s, values) if is_link else None
            known[device] = Sample(record.t_unix_s, values, about, traffic_gbps)

    def of(self, node: str) -> dict[str, Sample]:
        """The devices of a node, each with its newest sample."""
        return dict(self._newest.get(node, {}))

    def gpu_power_w(self, nodes: Iterable[str]) -> float | None:
        """The mean of what the GPUs of these nodes told last; None: none tells it."""
        gpus = (its for node in nodes for device, its in self.of(node).items() if device.startswith("gpu:"))
        told = [power_w for sample in gpus if (power_w := number(sample.values.get("power_w"))) is not None]
        return round(fmean(told), 1) if told else None

    def identities(self, node: str) -> dict[str, dict[str, str]]:
        """The devices of a node that have said what they are: uuid, serial, pci, name, as far as known."""
        known = self._newest.get(node, {})
        told = {device: sample.about for device, sample in known.items()}
        return {
            device: {_NAMES.get(key, key): text[:_TEXT_CHARS_MAX] for key, text in about.items()}
            for device, about in told.items()
            if about.get("uuid") or about.get("serial")
        }


def _traffic_gbps(last: Sample, t_unix_s: float, values: dict[str, Any]) -> float | None:
    """A counter that has begun anew, or a clock that was set back, changes nothing."""
    pairs = [
        (number(last.values.get(name)), number(values.get(name)))
        for name in ("tx_bytes_total", "rx_bytes_total")
    ]
    risen_bytes = [now - before for before, now in pairs if before is not None and now is not None]
    if min(risen_bytes, default=-1) < 0 or (over_s := t_unix_s - last.t_unix_s) <= 0:
        return last.traffic_gbps
    now_gbps = max(risen_bytes) * 8e-9 / over_s
    before_gbps = now_gbps if last.traffic_gbps is None else last.traffic_gbps
    return before_gbps + (now_gbps - before_gbps) * min(1.0, over_s / _TRAFFIC_S)
