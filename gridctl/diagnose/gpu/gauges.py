"""Track levels, rates and unreadable values in GPU samples, in constant memory per GPU."""

from collections.abc import Iterator

from gridagent.signals.nvidia import recovery_value
from gridagent.signals.values import number
from gridctl.diagnose.gpu.smi import Sample
from gridctl.rules.ecc_rate import CorrectedRate
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy

_ONSETS_MAX = 64
_GPUS_MAX = 4096
_NAMES_MAX = 4 * _GPUS_MAX
#: NVML clock-event reasons: hardware power brake; software or hardware thermal slowdown.
POWER_BRAKE, HEAT = 0x80, 0x60
#: How tools print values that they could not read.
_UNREADABLE = (
    ("is lost", "lost"),
    ("requires reset", "requires_reset"),
    ("reset required", "requires_reset"),
    ("unknown error", "unknown_error"),
    ("err!", "unknown_error"),
    ("insufficient permission", "denied"),
    ("no permission", "denied"),
    ("not supported", "not_supported"),
    ("n/a", "not_supported"),
    ("not found", "not_supported"),
)
#: Text fields, whose valid values may look like an unreadable one.
_TEXT_METRICS = ("fabric_state", "fabric_status", "fabric_cluster", "product")


def unreadable(value: object) -> str | None:
    """Return why a value is unreadable, or None.

    The reason is lost, requires_reset, unknown_error, denied, not_supported or blank.
    """
    if isinstance(value, str):
        text = value.strip().lower()[:80]
        for words, why in _UNREADABLE:
            if words in text:
                return why
    if number(value) is None and _as_float(value) is not None:
        return "blank"
    return None


def _as_float(value: object) -> float | None:
    try:
        return float(value) if isinstance(value, str | int | float) and not isinstance(value, bool) else None
    except (ValueError, OverflowError):
        return None


class Gpu:
    """The state of one GPU, from its samples."""

    def __init__(self, policy: DetectPolicy, host: str, name: str) -> None:
        self.host = host
        self.name = name  #: its address, else "#index", else its UUID
        self.index: int | None = None
        self.pci = ""
        self.last: dict[str, object] = {}
        self.unreadable: dict[str, str] = {}  #: metric -> why its last value is unreadable
        self.onsets: list[tuple[float | None, int]] = []  #: changes of the last-Xid gauge: time, new value
        self.level = ""  #: of corrected errors: "", watch or critical
        self.rate_per_s = 0.0
        self.polls = {POWER_BRAKE: 0, HEAT: 0}  #: current run of consecutive polls with that reason
        self.most_polls = {POWER_BRAKE: 0, HEAT: 0}
        self.narrow: tuple[float | None, float | None] | None = None  #: generation and width under load
        self.samples = 0
        self._rate = CorrectedRate(policy)

    def feed(self, sample: Sample) -> None:
        """Process one sample."""
        self.samples += 1
        self.index = sample.index if sample.index is not None else self.index
        self.pci = sample.pci or self.pci
        for metric, value in sample.values.items():
            why = unreadable(value) if metric not in _TEXT_METRICS else None
            if why is None:
                self.unreadable.pop(metric, None)
            else:
                self.unreadable[metric] = why
            self._take(sample.t_s, metric, value)
            self.last[metric] = value
        if "ecc_sbe_total" in sample.values and sample.t_s is not None:
            level, rate = self._rate.feed(sample.t_s, self.number("ecc_sbe_total"), self.number("util_pct"))
            self.level = "" if level == "clear" else level or self.level
            self.rate_per_s = max(self.rate_per_s, rate)
        if any(metric.startswith("pcie_") for metric in sample.values):
            self._link()
        self._clocks(sample)

    def number(self, metric: str) -> float | None:
        """Return the last value as a number: "98 %" is one, "[N/A]" gives None."""
        value = self.last.get(metric)
        if isinstance(value, str):
            value = value.strip().removesuffix("%").removesuffix("x").strip()
        return number(value)

    def flag(self, metric: str) -> bool | None:
        """Return the last value as a boolean; None if it is unknown."""
        value = self.last.get(metric)
        if isinstance(value, bool):
            return value
        if isinstance(value, str) and value.strip().lower() in ("yes", "active", "true"):
            return True
        if isinstance(value, str) and value.strip().lower() in ("no", "not active", "false"):
            return False
        amount = self.number(metric)
        return None if amount is None else amount != 0

    @property
    def label(self) -> str:
        """The GPU's display name."""
        return f"GPU {self.name if self.index is None else self.index}"

    @property
    def recovery(self) -> int | None:
        """The driver's recovery action (NVML field 230); "requires reset" in any value counts too."""
        value = recovery_value(self.last["recovery_action"]) if "recovery_action" in self.last else None
        if value is None and "requires_reset" in self.unreadable.values():
            return 1
        return value

    @property
    def loaded(self) -> bool:
        """Whether the GPU is busy: by its utilisation if known, else by its performance state."""
        util_pct = self.number("util_pct")
        if util_pct is not None:
            return util_pct >= hardware().limit("load", "util_pct")
        return str(self.last.get("pstate", "")).strip().upper() in hardware().words("load", "pstates")

    def _take(self, t_s: float | None, metric: str, value: object) -> None:
        if metric == "xid":
            self._gauge(t_s, value)

    def _gauge(self, t_s: float | None, value: object) -> None:
        """Record a change of the gauge that holds the last Xid. Its first value has an unknown time."""
        now, before = number(value), number(self.last.get("xid"))
        if now and now != before and now == int(now) and len(self.onsets) < _ONSETS_MAX:
            self.onsets.append((t_s, int(now)))

    def _clocks(self, sample: Sample) -> None:
        """Process one poll of the clock-event reasons, reported as a mask or as separate fields."""
        mask = _mask(sample.values.get("throttle"))
        by_reason: dict[int, list[bool]] = {POWER_BRAKE: [], HEAT: []}
        if mask is not None:
            by_reason = {reason: [bool(mask & reason)] for reason in by_reason}
        for metric, reason in (("0x80", POWER_BRAKE), ("0x40", HEAT), ("0x20", HEAT)):
            word = str(sample.values.get(f"throttle_{metric}", "")).strip().lower()
            if word in ("active", "not active"):
                by_reason[reason].append(word == "active")
        for reason, flags in by_reason.items():
            if flags:
                self.polls[reason] = self.polls[reason] + 1 if any(flags) else 0
                self.most_polls[reason] = max(self.most_polls[reason], self.polls[reason])

    def _link(self) -> None:
        """Check for a PCIe downgrade. An idle GPU lowers its link generation by design, never its width."""
        gen, gen_max = self.number("pcie_gen"), self.number("pcie_gen_max")
        width, width_max = self.number("pcie_width"), self.number("pcie_width_max")
        slow = self.loaded and gen is not None and gen_max is not None and 0 < gen < gen_max
        narrow = width is not None and width_max is not None and 0 < width < width_max
        if slow or narrow:
            self.narrow = (gen, width)
        elif self.loaded:
            self.narrow = None


class Gpus:
    """All GPUs that appear in samples."""

    def __init__(self, policy: DetectPolicy) -> None:
        self._policy = policy
        self._gpus: dict[tuple[str, str], Gpu] = {}
        self._names: dict[tuple[str, str], str] = {}  #: index or UUID -> the name under which a GPU is kept

    def feed(self, sample: Sample) -> None:
        """Process one sample of any GPU."""
        keys = [
            (sample.host, key)
            for key in (sample.pci, f"#{sample.index}", sample.uuid)
            if key and key != "#None"
        ]
        known = next((self._names[key] for key in keys if key in self._names), None)
        name = known or keys[0][1]
        if (sample.host, name) not in self._gpus:
            if len(self._gpus) >= _GPUS_MAX:
                return
            self._gpus[(sample.host, name)] = Gpu(self._policy, sample.host, name)
        for key in keys:
            if len(self._names) < _NAMES_MAX:
                self._names.setdefault(key, name)
        self._gpus[(sample.host, name)].feed(sample)

    def __iter__(self) -> Iterator[Gpu]:
        return iter(self._gpus.values())

    def __len__(self) -> int:
        return len(self._gpus)


def _mask(value: object) -> int | None:
    """Parse a bit mask that is printed in decimal or hexadecimal."""
    if isinstance(value, str):
        text = value.strip().lower()[:40]
        if text.startswith("0x"):
            try:
                return int(text, 16)
            except ValueError:
                return None
    amount = number(value)
    return int(amount) if amount is not None and 0 <= amount < 2**53 else None
