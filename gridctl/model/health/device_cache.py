"""The latest sample and the identity of every device, taken from the nodes' streams."""

from collections.abc import Iterable
from statistics import fmean
from typing import Any

from gridagent.common.signals.values import number
from gridagent.wire import StreamRecord
from gridctl.model.fleet import Sample

#: Limit per node. No real node has more, so further devices are a reporting error.
DEVICES_MAX = 1024
#: Fields that identify a device. Not every sample has them.
_IDENTITY_FIELDS = ("pci", "uuid", "serial", "model")
#: Fields that have another name in the journal.
_NAMES = {"model": "name"}
_TEXT_CHARS_MAX = 80
#: Collectives come in bursts, so traffic is averaged over about this long.
_TRAFFIC_S = 60.0


class DeviceLog:
    """Fed by the stream readers; read by device resets (plans and runs) and for journaled node facts."""

    def __init__(self) -> None:
        self._newest: dict[str, dict[str, Sample]] = {}  #: node -> device -> its newest sample
        self._identities: dict[str, dict[str, dict[str, str]]] = {}  #: by node, until one changes

    def feed(self, record: StreamRecord) -> None:
        """Store a `sample` record; ignore any other kind."""
        device, values = record.v.get("device"), record.v.get("v")
        if record.kind != "sample" or not isinstance(device, str) or not isinstance(values, dict):
            return
        known = self._newest.setdefault(record.node, {})
        if (last := known.get(device)) is None and len(known) >= DEVICES_MAX:
            return
        about = last.about if last else {}
        for name in _IDENTITY_FIELDS:
            if name in record.v and record.v[name] != about.get(name):
                about = _identity(about, record.v)
                self._identities.pop(record.node, None)
                break
        traffic_gbps = (
            _traffic_gbps(last, record.t_unix_s, values) if last and "tx_bytes_total" in values else None
        )
        known[device] = Sample(record.t_unix_s, values, about, traffic_gbps)

    def samples_for(self, node: str) -> dict[str, Sample]:
        """Return the newest sample of each device of a node."""
        return dict(self._newest.get(node, {}))

    def gpu_power_w(self, nodes: Iterable[str]) -> float | None:
        """Return the mean of the latest power readings of these nodes' GPUs, or None if there are none."""
        gpus = (
            sample
            for node in nodes
            for device, sample in self.samples_for(node).items()
            if device.startswith("gpu:")
        )
        powers_w = [
            power_w for sample in gpus if (power_w := number(sample.values.get("power_w"))) is not None
        ]
        return round(fmean(powers_w), 1) if powers_w else None

    def identities(self, node: str) -> dict[str, dict[str, str]]:
        """Return uuid, serial, pci and name, where known, of each device that reported a uuid or serial."""
        if node not in self._identities:
            self._identities[node] = {
                device: {_NAMES.get(key, key): text[:_TEXT_CHARS_MAX] for key, text in sample.about.items()}
                for device, sample in self._newest.get(node, {}).items()
                if sample.about.get("uuid") or sample.about.get("serial")
            }
        return self._identities[node]


def _identity(before: dict[str, str], v: dict[str, Any]) -> dict[str, str]:
    about = {name: text for name in _IDENTITY_FIELDS if isinstance(text := v.get(name), str) and text}
    same_device = all(about[n] == before[n] for n in ("pci", "uuid") if n in about and n in before)
    return before | about if same_device else about


def _traffic_gbps(last: Sample, t_unix_s: float, values: dict[str, Any]) -> float | None:
    """Return a link's smoothed traffic. A counter reset or a clock set back leaves it unchanged."""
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
