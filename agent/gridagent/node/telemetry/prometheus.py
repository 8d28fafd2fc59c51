"""Render /metrics: OpenMetrics if the client asks for it, else Prometheus's text format."""

import math
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from gridagent.node.telemetry import metric_names
from gridagent.wire import NodeStatus

if TYPE_CHECKING:
    from prometheus_client import Metric

#: More values than any real node has indicate a mistake and are dropped.
SAMPLES_MAX = 10_000

#: Longer labels indicate a mistake and are truncated: a page has thousands of labels.
LABEL_CHARS_MAX = 256

_NAME = re.compile(r"[a-z][a-z0-9_]{0,99}")
_GPU = re.compile(r"gpu:([0-9]{1,4})")
#: The fields of a sample that identify the GPU.
_IDENTITY_FIELDS = ("pci", "uuid", "serial", "model")


class Samples:
    """The latest value of every metric of every device."""

    def __init__(self) -> None:
        self._values: dict[str, dict[str, float]] = {}  #: device -> metric -> value
        self._identities: dict[str, dict[str, str]] = {}
        self._received_s: dict[str, dict[str, float]] = {}  #: device -> metric -> monotonic time received
        self._count = 0

    def take(self, v: Mapping[str, Any]) -> None:
        """Store the values of one `sample` record; a null deletes the old value."""
        device, values = v.get("device"), v.get("v")
        if not isinstance(device, str) or not isinstance(values, dict):
            return
        if (known := self._values.get(device)) is None:
            if self._count >= SAMPLES_MAX or not _NAME.fullmatch(device.partition(":")[0]):
                return
            known = self._values[device] = {}
        for metric, value in values.items():
            number = _finite(value)
            if number is None:
                self._count -= known.pop(metric, None) is not None
                self._received_s.get(device, {}).pop(metric, None)
            elif metric in known:
                known[metric] = number
            elif self._count < SAMPLES_MAX and isinstance(metric, str) and _NAME.fullmatch(metric):
                known[metric] = number
                self._count += 1
        self._received_s.setdefault(device, {}).update(dict.fromkeys(known.keys() & values, time.monotonic()))
        if not known:
            del self._values[device], self._received_s[device]
        if _GPU.fullmatch(device) and any(name in v for name in _IDENTITY_FIELDS):
            about = self._identities.setdefault(device, dict.fromkeys(_IDENTITY_FIELDS, ""))
            about.update(
                {name: text for name in _IDENTITY_FIELDS if isinstance(text := v.get(name), str) and text}
            )

    def since(self, moment_s: float) -> dict[str, dict[str, float]]:
        """Return device -> metric -> value for the values received after a monotonic time."""
        fresh = {
            device: {
                name: value for name, value in values.items() if self._received_s[device][name] > moment_s
            }
            for device, values in self._values.items()
        }
        return {device: values for device, values in fresh.items() if values}

    def about(self, device: str) -> dict[str, str]:
        """Return a GPU's pci, uuid, serial and model; "" for each that was not reported."""
        return dict.fromkeys(_IDENTITY_FIELDS, "") | self._identities.get(device, {})

    def index_of(self, uuid: str, pci: str) -> int | None:
        """Return the index of the GPU with this UUID, or else PCI address: ROCm's UUIDs vary by tool."""
        known = self._identities.items()
        found = [name for name, about in known if about["uuid"] == uuid]
        found = found or [name for name, about in known if pci and about["pci"].partition(".")[0] == pci]
        return int(found[0].partition(":")[2]) if len(found) == 1 else None

    def families(self, node: str) -> list["Family"]:
        """Return one family per metric, sorted by name, with the DCGM names last."""
        neutral: dict[str, Family] = {}
        dcgm: dict[str, Family] = {}
        for device, values in sorted(self._values.items(), key=lambda item: _sort_key(item[0])):
            kind = device.partition(":")[0]
            labels = self._dcgm_labels(device, node)
            for metric, value in values.items():
                named = metric_names.neutral(kind, metric)
                if (family := neutral.get(named.name)) is None:
                    family = neutral[named.name] = Family.from_metric(named)
                family.add(value * named.factor, device=device)
                if labels and (dcgm_named := metric_names.dcgm(metric)):
                    dcgm.setdefault(dcgm_named.name, Family.from_metric(dcgm_named)).add(value, **labels)
        return [found[name] for found in (neutral, dcgm) for name in sorted(found)]

    def gpus(self) -> "Family":
        """Return the info family that maps device names to physical GPUs."""
        info = Family("gridagent_gpu_info", "gauge", "Always 1; the labels identify the GPU.")
        for device, about in sorted(self._identities.items(), key=lambda item: _sort_key(item[0])):
            info.add(1.0, device=device, **about)
        return info

    def _dcgm_labels(self, device: str, node: str) -> dict[str, str]:
        """Return dcgm-exporter's full set of labels for a GPU; {} for other devices."""
        match = _GPU.fullmatch(device)
        if match is None:
            return {}
        about = self._identities.get(device, {})
        domain, _, rest = about.get("pci", "").upper().partition(":")
        return {
            "gpu": match[1],
            "UUID": about.get("uuid", ""),
            "pci_bus_id": f"{domain:0>8}:{rest}" if rest else "",
            "device": f"nvidia{match[1]}",
            "modelName": about.get("model", ""),
            "Hostname": node,
        }


def _finite(value: object) -> float | None:
    """Return the value as a float, or None if it is not a finite number."""
    try:
        number = float(value) if isinstance(value, int | float) else math.nan
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def _sort_key(device: str) -> tuple[str, int, str]:
    """Return a sort key that puts gpu:9 before gpu:10."""
    match = _GPU.fullmatch(device)
    return ("gpu", int(match[1]), "") if match else (device.partition(":")[0], -1, device)


@dataclass(eq=False)
class Family:
    """One metric, and its values. All of them have the same label names."""

    name: str
    kind: str  #: "gauge", "counter" or "unknown"
    text: str
    unit: str = ""
    #: By their labels, since prometheus-client would let a series appear twice.
    points: dict[tuple[tuple[str, str], ...], float] = field(default_factory=dict)

    @classmethod
    def from_metric(cls, named: metric_names.ExportedMetric) -> "Family":
        """Return an empty family for this metric."""
        return cls(named.name, named.kind, named.text, named.unit)

    @property
    def title(self) -> str:
        """The family's name in OpenMetrics, where counters drop `_total`."""
        return self.name.removesuffix("_total") if self.kind == "counter" else self.name

    def add(self, value: float, **labels: str) -> None:
        """Set the value for these labels. A long label is truncated, and invalid Unicode becomes "?"."""
        texts = (text[:LABEL_CHARS_MAX].encode(errors="replace").decode() for text in labels.values())
        self.points[tuple(zip(labels, texts, strict=True))] = value

    def collect(self) -> list["Metric"]:
        """Return the family as a collector of prometheus-client does."""
        from prometheus_client import Metric

        metric = Metric(self.title, self.text, self.kind, self.unit)
        for labels, value in self.points.items():
            metric.add_sample(self.name, dict(labels), value)
        return [metric]


class Page(NamedTuple):
    """The response to a scrape."""

    body: bytes
    content_type: str


def encode(families: Iterable[Family], accept: str = "") -> Page:
    """Encode families in the format that an Accept header asks for; by default Prometheus's text format."""
    from prometheus_client import CollectorRegistry  # here, since many nodes are never scraped
    from prometheus_client.exposition import choose_encoder

    registry = CollectorRegistry()
    for family in families:
        registry.register(family)
    encoder, content_type = choose_encoder(accept)
    return Page(encoder(registry), content_type)


def node_families(status: NodeStatus, samples: Samples) -> list[Family]:
    """Return all that a node's /metrics page holds."""
    families = [
        *_agent_families(status),
        *_coverage_families(status),
        *_rank_families(status),
        samples.gpus(),
        *samples.families(status.node),
    ]
    return list(_distinct(families))


def _distinct(families: Iterable[Family]) -> Iterator[Family]:
    """Yield the non-empty families. If a sample causes a name clash, the first family wins."""
    taken: set[str] = set()
    for family in families:
        names = {family.name, family.title}
        if family.points and not names & taken:
            taken |= names
            yield family


def _agent_families(status: NodeStatus) -> list[Family]:
    info = Family("gridagent_info", "gauge", "Always 1; the labels identify the agent.")
    info.add(1.0, node=status.node, version=status.version, boot=status.boot_id)
    cordoned = Family("gridagent_cordoned", "gauge", "1 while the node is cordoned.")
    cordoned.add(float(status.cordoned))
    frozen = Family("gridagent_frozen_scopes", "gauge", "Scopes in which operations are frozen.")
    frozen.add(float(len(status.frozen)))
    seq = Family("gridagent_stream_records_total", "counter", "Records that this node has reported so far.")
    seq.add(float(status.stream_seq))
    spares = Family("gridagent_spares", "gauge", "Spare processes by state.")
    states = [spare.state for spare in status.spares]
    for state in sorted({"parked", *states}):
        spares.add(float(states.count(state)), state=state)
    return [info, cordoned, frozen, seq, spares]


def _coverage_families(status: NodeStatus) -> list[Family]:
    blind = Family("gridagent_unmonitored", "gauge", "1 while no source watches the node or its GPUs.")
    blind.add(float(bool(status.unmonitored)))
    working = Family(
        "gridagent_source_working", "gauge", "1 while a source whose hardware exists gives data."
    )
    for source in status.sources or ():
        if source.state != "absent":
            working.add(float(source.state == "working"), source=source.name)
    gpus = Family("gridagent_gpus_expected", "gauge", "GPUs that the node should have.")
    gpus.add(float(status.gpus))
    free = Family("gridagent_home_free_bytes", "gauge", "Free space for the agent's home.", "bytes")
    kept = Family("gridagent_home_reserve_bytes", "gauge", "Space kept back for recoveries.", "bytes")
    if status.disk:
        free.add(float(status.disk.free_bytes))
        kept.add(float(status.disk.reserve_bytes))
    return [blind, working, gpus, free, kept]


def _rank_families(status: NodeStatus) -> list[Family]:
    step = Family("gridagent_rank_step", "gauge", "The latest training step that the rank has finished.")
    epoch = Family("gridagent_rank_epoch", "gauge", "The job generation in which the rank trains.")
    loss = Family("gridagent_rank_loss", "gauge", "Loss of the latest step that reported one.")
    duration = Family(
        "gridagent_rank_step_duration_seconds", "gauge", "Median duration of recent steps.", "seconds"
    )
    up = Family("gridagent_rank_connected", "gauge", "1 while the rank's process is connected to the agent.")
    for rank in sorted(status.ranks, key=lambda rank: rank.connected):  # a connected process wins
        labels = {"job": rank.job, "rank": str(rank.rank)}
        step.add(float(rank.step), **labels)
        epoch.add(float(rank.epoch), **labels)
        duration.add(rank.step_s_median, **labels)
        up.add(float(rank.connected), **labels)
        if rank.loss is not None:
            loss.add(rank.loss, **labels)
    return [step, epoch, loss, duration, up]
