"""Skip samples that change nothing, recognized by comparison with the previous ones.

Nearly every sample of a healthy device equals the previous one in all that the rules read. Once a sample has
been fully processed without changing any state, an equal one cannot change any either. Metrics that no rule
reads (temperatures, clocks) are not even decoded. Load and host memory are compared by the thresholds they
cross, clock-event bits by those that a rule tests, and routine error counters in coarse steps. Costs about 10
bytes per metric of a device.
"""

from bisect import bisect_left, bisect_right
from typing import Any

import msgspec

from gridagent.wire import StreamRecord
from gridctl.detect.hardware import pcie_stream
from gridctl.rules.tables import DetectPolicy

#: A driver reports some metrics in every sample and some in every tenth: two forms, at two load levels.
_FORMS_MAX = 4
#: A load or bit mask above this is not normalized, and is compared as it is.
_PLAIN_MAX = 1 << 30

Value = int | float | str | None


class Shape:
    """The metrics that a policy's rules read. `line` is the type that a stream line is decoded into."""

    def __init__(self, policy: DetectPolicy) -> None:
        levels = [row for rows in policy.levels.values() for row in rows]
        names = {*policy.devices, "recovery_action", "util_pct", "ecc_sbe_total", "throttle"}
        names |= {"mem_avail_mib", "mem_total_mib", pcie_stream.METRIC}
        names |= {row.metric for row in levels}
        names |= {f"{row.metric}_max" for row in levels if row.test == "below_max"}
        loads = {row.load_pct for row in levels if row.load_pct}
        loads |= {policy.thresholds.ecc_corrected_rate.load_util_pct}
        self.busy_pct = policy.thresholds.progress.busy_util_pct
        self.loads = sorted(loads | {self.busy_pct})
        self.busy = bisect_right(self.loads, self.busy_pct)  #: lowest normalized load that counts as busy
        #: Thresholds of free host memory. Its trend matters too: see `Memory.passes`.
        self.memory_thresholds_mib = sorted(row.value for row in levels if row.metric == "mem_avail_mib")
        self.bits = 0
        for row in levels:
            if row.metric == "throttle":
                self.bits |= int(row.value) if row.test == "mask" else _PLAIN_MAX - 1
        #: Counter -> step size, for counters of which only whole steps matter.
        self._steps = {row.metric: int(row.value) for row in levels if row.test == "rises" and row.value > 1}
        for row in levels:
            if row.metric in self._steps and (row.test, row.value) != ("rises", self._steps[row.metric]):
                del self._steps[row.metric]
        fields = [(name, Value, msgspec.UNSET) for name in sorted(names)]
        self.metrics: Any = msgspec.defstruct("Metrics", fields, gc=False)
        self._body = msgspec.defstruct(
            "Body",
            [("device", str, ""), ("pci", str | None, None), ("v", self.metrics, None)],
            gc=False,
        )
        self.line: Any = msgspec.defstruct(
            "Line", [("boot", str), ("t_unix_s", float), ("kind", str), ("v", self._body, None)], gc=False
        )

    def to_line(self, record: StreamRecord) -> Any:
        """Convert a sample to a `line`; None if it has another form and must be fully processed."""
        try:
            body: Any = msgspec.convert(record.v, self._body)
        except msgspec.ValidationError:
            return None
        return None if body.v is None else self.line(record.boot, record.t_unix_s, record.kind, body)

    def normalize(self, metrics: Any) -> Value:
        """Normalize a sample in place for comparison, and return its original free memory."""
        load = metrics.util_pct
        if (type(load) is int or type(load) is float) and 0 <= load <= _PLAIN_MAX:
            metrics.util_pct = bisect_right(self.loads, load)
        free_mib: Value = metrics.mem_avail_mib
        if (type(free_mib) is int or type(free_mib) is float) and 0 <= free_mib <= _PLAIN_MAX:
            metrics.mem_avail_mib = bisect_left(self.memory_thresholds_mib, free_mib)
        bits = metrics.throttle
        if type(bits) is int and 0 <= bits < _PLAIN_MAX:
            metrics.throttle = bits & self.bits
        for name, step in self._steps.items():
            total = getattr(metrics, name)
            if type(total) is int and 0 <= total <= _PLAIN_MAX:
                setattr(metrics, name, total // step)
        return free_mib


class UnchangedSamples:
    """The normalized samples (forms) of one device that currently change nothing."""

    __slots__ = ("forms", "fresh", "pci", "times_unix_s")

    def __init__(self) -> None:
        self.forms: list[Any] = []
        self.pci: str | None = None
        self.times_unix_s: list[float] = []  #: by form: when it was last skipped, 0.0 for never
        self.fresh = False  #: no sample was fully processed since `learn`

    def find(self, body: Any) -> int:
        """Return the form of a normalized sample that is known to change nothing; else -1."""
        try:
            return self.forms.index(body.v) if self.fresh and body.pci == self.pci else -1
        except ValueError:
            return -1

    def full(self) -> None:
        """Note that a sample is about to be fully processed."""
        if not self.fresh:
            self.forms = []
        self.times_unix_s = [0.0] * len(self.forms)
        self.fresh = False

    def learn(self, pci: str | None, metrics: Any, changed: bool) -> None:
        """Remember a normalized sample that changed nothing; forget all forms if it changed something."""
        self.fresh = True
        if changed:
            self.forms, self.times_unix_s = [], []
            return
        if pci != self.pci:
            self.forms = []
            self.pci = pci
        self.forms = [metrics, *self.forms[: _FORMS_MAX - 1]]
        self.times_unix_s = [0.0] * len(self.forms)


def comparable(shape: Shape, metrics: Any) -> bool:
    """Return whether a normalized sample has a numeric value, and its load, if any, was normalized."""
    load = metrics.util_pct
    if load is not None and load is not msgspec.UNSET and load not in range(len(shape.loads) + 1):
        return False
    return any(
        type(value) in (int, float) and abs(value) < _PLAIN_MAX
        for value in (getattr(metrics, name) for name in metrics.__struct_fields__)
    )
