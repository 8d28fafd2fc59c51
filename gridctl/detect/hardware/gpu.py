"""Derive findings from the metrics that a device's driver reports. An unknown value changes nothing."""

from collections.abc import Iterator, Mapping

import msgspec

from gridagent.common.signals.values import number
from gridctl.model.health.findings import Finding
from gridctl.rules.ecc_rate import CorrectedRate
from gridctl.rules.tables import DetectPolicy, DeviceRow

#: NVML's "not available", if a reader has passed it on as a number.
_ALL_BITS = (float(2**32 - 1), float(2**64 - 1))


class Cleared(msgspec.Struct, frozen=True):
    """Withdraws a finding of this kind: the source that raised it reports that it is over."""

    kind: str
    device: str = ""  #: "": the device of the current sample
    layer: str = "device"


class Device:
    """Track the counters and current values of one device."""

    __slots__ = ("_last", "_name", "_node", "_policy", "_recovery", "changed", "rate")

    def __init__(self, policy: DetectPolicy, node: str, name: str) -> None:
        self._policy = policy
        self._node = node
        self._name = name
        self._last: dict[str, float] = {}
        self._recovery = 0.0
        self.rate = CorrectedRate(policy)
        self.changed = True  #: whether the last sample changed any state

    def feed(self, t_unix_s: float, values: Mapping[str, object]) -> Iterator[Finding | Cleared]:
        """Process one sample: metric -> value."""
        self.changed = False
        for metric, row in self._policy.devices.items():
            value = number(values.get(metric))
            if value is None or value < 0 or value in _ALL_BITS:
                continue
            last = self._last.get(metric)
            if value == last:
                continue
            self.changed = True
            self._last[metric] = value
            if row.change == "rise":
                if last is not None and value > last:
                    yield self._finding_for_row(t_unix_s, row, f"{metric} went from {last:g} to {value:g}")
            elif value and not last:
                yield self._finding_for_row(t_unix_s, row, f"{metric} is {value:g}")
            elif last and not value:
                yield Cleared(row.kind)
        yield from self._recovery_action(t_unix_s, number(values.get("recovery_action")))
        yield from self._corrected(t_unix_s, values)

    def _finding_for_row(self, t_unix_s: float, row: DeviceRow, seen: str) -> Finding:
        return self._make_finding(
            t_unix_s,
            row.kind,
            row.severity,
            row.action,
            when=row.when,
            preempt=row.preempt == "yes",
            why=f"{seen}: {row.meaning}",
            rule=f"device.{row.metric}",
            fault=row.fault,
        )

    def _recovery_action(self, t_unix_s: float, value: float | None) -> Iterator[Finding | Cleared]:
        if value is None or value == self._recovery:
            return
        self.changed = True
        self._recovery = value
        if value == 0:
            yield Cleared("recovery_action_pending")
            return
        row = self._policy.recovery.get(int(value))
        name = row.name if row else "an unknown action"
        yield self._make_finding(
            t_unix_s,
            "recovery_action_pending",
            row.severity if row else "warning",
            row.action if row else "manual_review",
            when=row.when if row else "none",
            preempt=row is not None and row.preempt == "yes",
            why=f"recovery_action is {value:g}: the driver requests: {name}",
            rule=f"recovery.{value:g}",
            fault="node",
        )

    def _corrected(self, t_unix_s: float, values: Mapping[str, object]) -> Iterator[Finding | Cleared]:
        limits = self._policy.thresholds.ecc_corrected_rate
        total, load_pct = number(values.get("ecc_sbe_total")), number(values.get("util_pct"))
        level, rate = self.rate.feed(t_unix_s, total, load_pct)
        self.changed |= self.rate.changed
        if level == "clear":
            yield Cleared("ecc_corrected_rate")
        elif level:
            critical = level == "critical"
            yield self._make_finding(
                t_unix_s,
                "ecc_corrected_rate",
                "critical" if critical else "warning",
                "drain_and_replace_gpu" if critical else "observe",
                when="after_job" if critical else "none",
                preempt=False,
                why=f"at least {rate:.0f} corrected memory errors/s under load in {limits.samples} of "
                f"{limits.of} samples (limit {limits.critical_per_s if critical else limits.watch_per_s:g})",
                rule=f"device.ecc_corrected_rate.{level}",
                fault="node",
            )

    def _make_finding(
        self,
        t_unix_s: float,
        kind: str,
        severity: str,
        action: str,
        *,
        when: str,
        preempt: bool,
        why: str,
        rule: str,
        fault: str,
    ) -> Finding:
        return Finding(
            t_unix_s=t_unix_s,
            node=self._node,
            device=self._name,
            kind=kind,
            severity=severity,
            action=action,
            preempt_job=preempt,
            when=when,
            why=[why],
            rule=rule,
            layer="device",
            fault=fault,
        )
