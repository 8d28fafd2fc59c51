"""Track levels, rates and unreadable values in GPU samples, in constant memory per GPU."""

from collections.abc import Iterator

from gridagent.common.signals.nvidia import recovery_value
from gridctl.diagnose.gpu.readings import amount, flag, is_fault, is_garbled, mask, shows_health, unreadable
from gridctl.diagnose.gpu.smi import Sample
from gridctl.rules.ecc_rate import CorrectedRate
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy

_ONSETS_MAX = 64
GPUS_MAX = 32_768
_METRICS_MAX = 256
#: NVML clock-event reasons: hardware power brake; software or hardware thermal slowdown; a hardware slowdown
#: for which the driver gives neither as the cause.
POWER_BRAKE, HEAT, SLOWDOWN = 0x80, 0x60, 0x08
_REASON_FLAGS = {f"throttle_{bit:#04x}": bit for bit in (0x80, 0x40, 0x20, 0x08)}
#: Text fields, whose valid values may look like an unreadable one.
_TEXT_METRICS = ("fabric_state", "fabric_status", "fabric_cluster", "product")


class Gpu:
    """The state of one GPU, from its samples."""

    def __init__(self, policy: DetectPolicy, host: str, name: str) -> None:
        self.host = host
        self.name = name  #: its address, else "#index", else its UUID, else "?" and a number
        self.index: int | None = None
        self.pci = ""
        self.uuid = ""
        self.last: dict[str, object] = {}
        self.unreadable: dict[str, str] = {}  #: metric -> why its last value is unreadable, or "garbled"
        self.onsets: list[tuple[float | None, int]] = []  #: changes of the last-Xid gauge: time, new value
        self.level = ""  #: of corrected errors: "", watch or critical
        self.rate_per_s = 0.0
        self.timed = False  #: whether its corrected errors came with times
        self.polls = dict.fromkeys((POWER_BRAKE, HEAT, SLOWDOWN), 0)  #: current run of polls with that reason
        self.most_polls = dict(self.polls)
        self.cleared = 0  #: the reasons that some poll did not show
        self.narrow: tuple[float | None, float | None] | None = None  #: generation and width under load
        self._narrow_resets = 0
        self._rate = CorrectedRate(policy)
        self._taken: dict[str, tuple[float | None, int]] = {}  #: metric -> its time, and the resets before

    def feed(self, sample: Sample, resets: int = 0) -> None:
        """Process one sample, taken after this many resets.

        Only a later time or a reset clears a fault: otherwise the sample may be older, or another node's.
        """
        self.index = sample.index if sample.index is not None else self.index
        self.pci, self.uuid = sample.pci or self.pci, sample.uuid or self.uuid
        if "link:0" in sample.values and resets > self._taken.get("link:all", (None, resets))[1]:
            self.last.pop("link:all", None)
        for metric, value in sample.values.items():
            if metric in self.last or len(self.last) < _METRICS_MAX or ":" not in metric:
                self._keep(metric, value, sample.t_s, resets)
        corrected = next((m for m in ("ecc_sbe_total", "ecc_sbe_lifetime") if m in self.last), "")
        if corrected in sample.values and sample.t_s is not None:
            level, rate = self._rate.feed(sample.t_s, self.number(corrected), self.number("util_pct"))
            self.level = "" if level == "clear" else level or self.level
            self.rate_per_s, self.timed = max(self.rate_per_s, rate), True
        if any(metric.startswith("pcie_") for metric in sample.values):
            self._link(later=sample.t_s is not None or resets > self._narrow_resets)
            self._narrow_resets = resets
        self._clocks(sample)

    def _keep(self, metric: str, value: object, t_s: float | None, resets: int) -> None:
        then_s, resets_then = self._taken.get(metric, (None, -1))
        later = resets > resets_then or (then_s is not None and (t_s or 0.0) > then_s)
        if metric == "xid":
            self._gauge(t_s, value)
        elif not later and self._is_better(metric, value):
            return
        why = unreadable(value) or ("garbled" if is_garbled(metric, value) else None)
        if why is None or (metric in _TEXT_METRICS and why not in ("lost", "requires_reset")):
            self.unreadable.pop(metric, None)
        else:
            self.unreadable[metric] = why
        self.last[metric], self._taken[metric] = value, (t_s, resets)

    def _is_better(self, metric: str, value: object) -> bool:
        if metric in ("temp_c", "memory_temp_c", "hotspot_temp_c") and not is_fault(metric, value):
            return self.shows(metric) or (amount(value) or 0.0) < (self.number(metric) or 0.0)
        return self.shows(metric) and not is_fault(metric, value)

    def number(self, metric: str) -> float | None:
        """Return the last value as a number, or None."""
        return amount(self.last.get(metric))

    def shows(self, metric: str) -> bool:
        """Return whether the last value is not normal."""
        return is_fault(metric, self.last.get(metric))

    def flag(self, metric: str) -> bool:
        """Return whether the last value was read, and is not normal."""
        return metric not in self.unreadable and self.shows(metric)

    def each(self, kind: str) -> dict[str, object]:
        """Return the last values of the metrics "kind" and "kind:detail", by their details."""
        parts = ((metric.partition(":"), value) for metric, value in self.last.items())
        return {detail: value for (name, _, detail), value in parts if name == kind}

    @property
    def checked(self) -> list[str]:
        """The metrics that were read and are evidence of health."""
        read = (metric for metric in self.last if metric not in self.unreadable)
        return [metric for metric in read if shows_health(metric) and not unreadable(self.last[metric])]

    @property
    def product(self) -> str:
        """The GPU's model, or ""."""
        return str(self.last.get("product", ""))

    @property
    def label(self) -> str:
        """The GPU's display name."""
        if self.index is None and self.name.startswith("?"):
            return f"a GPU of {self.host}" if self.host else "a GPU"
        return f"{self.host} GPU {self.pci or self.name if self.index is None else self.index}".lstrip()

    @property
    def event(self) -> dict[str, object]:
        """The fields that name the GPU in the events of a diagnosis."""
        event: dict[str, object] = {"index": self.index, "pci": self.pci or None}
        return event | ({"node": self.host} if self.host else {})

    @property
    def recovery(self) -> int | None:
        """The driver's recovery action (NVML field 230), or what older drivers say in its place."""
        value = recovery_value(self.last["recovery_action"]) if "recovery_action" in self.last else None
        if value:
            return value
        if self.flag("reset_required") or "requires_reset" in self.unreadable.values():
            return 1
        return 4 if self.flag("drain_and_reset") else value

    @property
    def loaded(self) -> bool:
        """Whether the GPU is busy: by its utilisation if known, else by its performance state."""
        util_pct = self.number("util_pct")
        if util_pct is not None:
            return util_pct >= hardware().limit("load", "util_pct")
        return str(self.last.get("pstate", "")).strip().upper() in hardware().words("load", "pstates")

    @property
    def gen_max(self) -> float | None:
        """The highest PCIe generation that both the GPU and its slot support."""
        limits = (self.number(f"pcie_gen{part}_max") for part in ("", "_gpu", "_host"))
        return min(filter(None, limits), default=None)

    def _gauge(self, t_s: float | None, value: object) -> None:
        """Record a change of the gauge that holds the last Xid. Its first value has an unknown time."""
        now, before = amount(value), self.number("xid")
        if now and now != before and now == int(now) and len(self.onsets) < _ONSETS_MAX:
            self.onsets.append((t_s, int(now)))

    def _clocks(self, sample: Sample) -> None:
        """Process one poll of the clock-event reasons, reported as a mask or as separate fields."""
        bits = mask(sample.values.get("throttle"))
        known, bits = (0, 0) if bits is None else (0xFF, bits)
        for metric, bit in _REASON_FLAGS.items():
            if metric in sample.values and (active := flag(sample.values[metric])) is not None:
                known, bits = known | bit, bits | (bit if active else 0)
        if bits & (0x80 | 0x40):
            bits &= ~SLOWDOWN
        for reason in self.polls:
            if known & reason:
                self.polls[reason] = self.polls[reason] + 1 if bits & reason else 0
                self.most_polls[reason] = max(self.most_polls[reason], self.polls[reason])
                self.cleared |= 0 if bits & reason else reason

    def _link(self, later: bool) -> None:
        """Check for a PCIe downgrade. An idle GPU lowers its link generation by design, never its width."""
        gen, gen_max = self.number("pcie_gen"), self.gen_max
        width, width_max = self.number("pcie_width"), self.number("pcie_width_max")
        slow = self.loaded and gen is not None and gen_max is not None and 0 < gen < gen_max
        narrow = width is not None and width_max is not None and 0 < width < width_max
        if slow or narrow:
            self.narrow = (gen, width)
        elif self.loaded and later:
            self.narrow = None


class Gpus:
    """All GPUs that appear in samples."""

    def __init__(self, policy: DetectPolicy) -> None:
        self._policy = policy
        self._gpus: list[Gpu] = []
        self._names: dict[tuple[str, str], Gpu] = {}  #: by host and address, index or UUID
        self.resets = 0  #: commands so far that reset a GPU or its node
        self.dropped = 0  #: samples beyond `GPUS_MAX`

    def feed(self, sample: Sample) -> None:
        """Process one sample of any GPU. Each sample that does not say which is of a GPU of its own."""
        names = [name for name in (sample.pci, f"#{sample.index}", sample.uuid) if name and name != "#None"]
        known = (self._names.get((sample.host, name)) for name in (sample.uuid, *names))
        gpu = next((gpu for gpu in known if gpu and not _contradicts(gpu, sample)), None)
        if gpu is None:
            if len(self._gpus) >= GPUS_MAX:
                self.dropped += 1
                return
            gpu = Gpu(self._policy, sample.host, names[0] if names else f"?{len(self._gpus)}")
            self._gpus.append(gpu)
        gpu.feed(sample, self.resets)
        for name in names:
            if len(self._names) < 4 * GPUS_MAX:
                self._names[sample.host, name] = gpu

    def __iter__(self) -> Iterator[Gpu]:
        return iter(self._gpus)

    def __len__(self) -> int:
        return len(self._gpus)


def _contradicts(gpu: Gpu, sample: Sample) -> bool:
    """Return whether the sample is of another GPU: of an unnamed other node, or with a redacted UUID."""
    pairs = [(gpu.pci, sample.pci), (gpu.uuid, sample.uuid)]
    if not (gpu.pci and sample.pci) and None not in (gpu.index, sample.index):
        pairs.append((f"#{gpu.index}", f"#{sample.index}"))
    return any(one and other and one != other for one, other in pairs)
