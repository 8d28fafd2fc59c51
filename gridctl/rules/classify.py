"""Classify a single event of a GPU's kernel driver, for both the watchdog and `diagnose`."""

from typing import Any

import msgspec

from gridagent.common.signals import nvlink
from gridagent.common.signals.amd import AmdEvent
from gridagent.common.signals.nvidia import Event, GpuLost, InitFailed, Silenced, Unreadable, Xid
from gridctl.model.health.findings import SEVERITIES
from gridctl.rules.hardware import hardware
from gridctl.rules.tables import DetectPolicy, RecoveryRow, Rule, override_fields, site_source, xid_row

#: Classes of Xid 74 register bits, worst first; the worst one that is set decides.
_CLASSES = ("internal", "possible_hw", "marginal", "watch", "secondary", "harmless")
NVLINK5 = range(144, 151)
_SITE = "+site"
#: amdgpu event -> rule, worst first: later entries are consequences of earlier ones.
#: A successful reset, and memory lost in it, mean nothing by themselves.
AMD_RULES = {
    "lost": "amd.lost",
    "ras": "amd.ras",
    "init_failed": "amd.init_failed",
    "reset_failed": "amd.reset_failed",
    "worn": "amd.worn",
    "hang": "amd.hang",
    "page_fault": "amd.page_fault",
    "corrected": "amd.corrected",
}
#: Drivers that cannot recover from an error of their device's link.
GPU_DRIVERS = ("nvidia", "nouveau", "amdgpu")
#: Programs that only query the driver, so they hang when it does. The kernel cuts names at 15 characters.
QUERIES = (
    "nvidia-smi",
    "nv-hostengine",
    "nvidia-persiste",
    "nv-fabricmanage",
    "dcgmi",
    "dcgm-exporter",
    "nvsm",
)
#: Kernel event about the host -> rule.
_HOST_RULES = {
    "ue": "edac.uncorrected",
    "slot_power": "nic.slot_power",
    "nic_dead": "nic.firmware_dead",
    "nic_back": "nic.firmware_back",
    "oom": "oom.host",
    "oom_cgroup": "oom.cgroup",
    "port_down": "nic.port_down",
    "cable": "nic.cable",
    "drive_lost": "drive.lost",
    "files_away": "files.away",
    "files_back": "files.back",
    "port_hot": "nic.module_hot",
    "port_unused": "nic.port_unused",
    "hung_driver": "query.hung",
    "hung_files": "files.blocked",
    "hung_other": "task.blocked",
    "rx_detect": "fabric.rx_detect",
    "api_mismatch": "driver.api_mismatch",
    "machine_check": "host.machine_check",
    "reset_required": "driver.reset_required",
    "fabric_out_of_sync": "fabric.out_of_sync",
    "panic": "host.panic",
    "lockup": "host.lockup",
    "gap": "log.gap",
}
#: Driver message without an Xid -> the equivalent Xid.
EVENT_NUMBERS = {"kernel.gpu_lost": 79, "kernel.init_failed": 143, "kernel.gsp_silenced": 119}


class Meaning(msgspec.Struct, frozen=True, kw_only=True):
    """The classification of one event under the policy."""

    kind: str
    fault: str
    severity: str
    action: str
    preempt: bool
    when: str
    rule: str
    meaning: str
    source: str
    xid: int | None = None
    advice: int | None = None  #: set if the event is the driver's recovery advice: NVML field 230

    @property
    def weight(self) -> tuple[bool, int, bool]:
        """The sort key of an event: decisive, then severe, then whether it requires an action."""
        return self.preempt, SEVERITIES.index(self.severity), self.action not in ("none", "observe")


def classify_event(policy: DetectPolicy, event: Event | AmdEvent) -> Meaning | None:
    """Classify an event; return None if it is not about the GPU's state."""
    if isinstance(event, AmdEvent):
        rule = AMD_RULES.get(event.says)
        return by_rule(hardware().rules[rule]) if rule else None
    if isinstance(event, Xid):
        if event.recovery_action is not None:
            return _advice(policy, event.recovery_action)
        if event.xid == 45 and event.caused_by is not None:
            return _caused(policy, event.caused_by)
        return _xid(policy, event)
    if isinstance(event, GpuLost):
        return _by_message(policy, "kernel.gpu_lost")
    if isinstance(event, InitFailed):
        meaning = _by_message(policy, "kernel.init_failed")
        return msgspec.structs.replace(
            meaning, severity="fatal", action="evacuate_and_reboot", preempt=True, when="now"
        )
    if isinstance(event, Silenced):
        return _by_message(policy, "kernel.gsp_silenced")
    if isinstance(event, Unreadable):
        return by_rule(hardware().rules["xid.unreadable"])
    return None


def with_advice(policy: DetectPolicy, cause: Meaning, value: int) -> Meaning:
    """Merge the driver's advice into a cause: it sets the action, and never lowers severity or urgency."""
    row = policy.recovery.get(value)
    if row is None or value == 0:
        return cause
    preempts = row.preempt == "yes"
    takes_action = preempts and "replace" not in cause.action
    return msgspec.structs.replace(
        cause,
        severity=max(cause.severity, row.severity, key=SEVERITIES.index),
        action=row.action if takes_action else cause.action,
        preempt=cause.preempt or preempts,
        when="now" if preempts else cause.when,
        rule=f"{cause.rule}+recovery.{value}",
    )


def by_rule(rule: Rule, xid: int | None = None, more: str = "") -> Meaning:
    """Convert a row of hardware.tsv to a `Meaning`."""
    return Meaning(
        kind=rule.kind,
        fault=rule.fault,
        severity=rule.severity,
        action=rule.action,
        preempt=rule.preempt == "yes",
        when=rule.when,
        rule=rule.rule,
        meaning=f"{rule.meaning} ({more})" if more else rule.meaning,
        source=rule.source,
        xid=xid,
    )


def switch_rule(error: nvlink.SwitchError) -> str | None:
    """Return the rule for an NVSwitch error; None for a line that only dumps registers."""
    row = hardware().switches.get(error.sxid)
    if row is not None and (row.whatever_word == "yes" or not error.fatal):
        return row.rule if error.fatal is not None or row.whatever_word == "yes" else None
    if error.fatal is None:
        return None
    return "sxid.fatal" if error.fatal else "sxid.nonfatal"


def hang_type(says: str, task: str) -> str:
    """Return a hung task's event type. Only without a call trace does the name of the task count."""
    if says != "hung_untraced":
        return says
    return "hung_driver" if task in QUERIES else "hung_other"


def host_rule(says: str, *, lines: int, count: int, overflow: bool) -> str | None:
    """Return the rule for a kernel event about the host, seen in `lines` lines with `count` errors."""
    limits = hardware()
    if says == "ce":
        many = overflow or count >= limits.limit("memory", "corrected_many")
        return "edac.corrected_many" if many else "edac.corrected"
    if says == "drive_error":
        return "drive.errors" if lines >= limits.limit("drive", "errors_many") else "drive.error"
    if says == "port_up":
        return "nic.port_flaps" if lines > limits.limit("port", "flaps_max") else "nic.port_flap"
    return _HOST_RULES.get(says)


def _xid(policy: DetectPolicy, event: Xid) -> Meaning:
    meaning = _by_number(policy, event.xid, f"xid.{event.xid}", xid=event.xid)
    if event.xid == 74:
        return by_site(policy, event.xid, _link_registers(event) or meaning)
    if event.xid in NVLINK5:
        return by_site(policy, event.xid, _link_fault(event, meaning))
    if event.reset_advice and not meaning.preempt:
        return with_advice(policy, meaning, event.reset_advice)
    return meaning


def by_site(policy: DetectPolicy, xid: int | None, base: Meaning) -> Meaning:
    """Apply the site's override for an Xid, if there is one."""
    override = policy.overrides.get(xid) if xid is not None else None
    if override is None:
        return base
    fields: dict[str, Any] = override_fields(override, base.when)
    if "preempt" in fields:
        fields["preempt"] = fields["preempt"] == "yes"
    return msgspec.structs.replace(
        base, **fields, rule=f"{base_rule(base)}{_SITE}", source=site_source(override)
    )


def base_rule(base: Meaning) -> str:
    """Return an event's rule without the suffix that marks a site override."""
    return base.rule.removesuffix(_SITE)


def _by_message(policy: DetectPolicy, rule: str) -> Meaning:
    return _by_number(policy, EVENT_NUMBERS[rule], rule, xid=None)


def _by_number(policy: DetectPolicy, number: int, rule: str, xid: int | None) -> Meaning:
    row = xid_row(policy, number)
    return Meaning(
        kind=row.kind,
        fault=row.fault,
        severity=row.severity,
        action=row.action,
        preempt=row.preempt == "yes",
        when=row.when,
        rule=f"{rule}{_SITE}" if number in policy.overrides else rule,
        meaning=row.meaning,
        source=row.source,
        xid=xid,
    )


def _caused(policy: DetectPolicy, number: int) -> Meaning:
    if number in NVLINK5:
        return by_site(policy, number, by_rule(hardware().rules["xid.nvlink5.caused_by"], xid=number))
    return _by_number(policy, number, f"xid.{number}.caused_by", xid=number)


def _advice(policy: DetectPolicy, value: int) -> Meaning:
    meaning = _by_number(policy, 154, f"recovery.{value}", xid=154)
    row: RecoveryRow | None = policy.recovery.get(value)
    if row is None:
        why = f"the driver requests an unknown recovery action ({value})"
        return msgspec.structs.replace(meaning, rule="recovery.unknown", meaning=why, advice=value)
    return msgspec.structs.replace(
        meaning,
        severity=row.severity,
        action=row.action,
        preempt=row.preempt == "yes",
        when=row.when,
        meaning=f"the driver requests: {row.name}",
        source=row.source,
        advice=value,
    )


def _link_registers(event: Xid) -> Meaning | None:
    parsed = nvlink.registers(event.text)
    if parsed is None or not any(parsed.registers):
        return None
    classes: set[str] = set()
    for register, value in enumerate(parsed.registers, start=1):
        bits = [bit for bit in range(value.bit_length()) if value >> bit & 1]
        classes.update(hardware().registers.get((register, bit), "unknown") for bit in bits)
    worst = next((name for name in _CLASSES if name in classes), "unknown")
    if worst in ("secondary", "harmless") and "unknown" in classes:
        worst = "unknown"
    return by_rule(hardware().rules[f"xid.74.{worst}"], xid=74, more=f"link {parsed.link}")


def _link_fault(event: Xid, base: Meaning) -> Meaning:
    fault = nvlink.link_fault(event.text)
    if fault is None:
        return by_rule(hardware().rules["xid.nvlink5.unworded"], xid=event.xid)
    bucket, hint = _decoded(event.xid, fault)
    place = f"{fault.unit}, " + ("the whole device" if fault.link is None else f"link {fault.link}")
    more = f"{place}; {hint}" if hint else place
    if fault.fatal:
        return msgspec.structs.replace(base, preempt=True, meaning=f"{base.meaning} ({more})")
    rule = "xid.nvlink5.follow_154" if bucket == "follow_154" else "xid.nvlink5.nonfatal"
    return by_rule(hardware().rules[rule], xid=event.xid, more=more)


def _decoded(xid: int, fault: nvlink.LinkFault) -> tuple[str, str]:
    """Look up the sub-code in the vendor's sheet; return its bucket and what to inspect, or ("", "")."""
    units = fault.unit.upper().split("/")
    for row in hardware().faults:
        if row.xid != xid or not any(unit.upper() in units for unit in row.unit.split("/")):
            continue
        if row.reasons and str(fault.reason) not in row.reasons.split():
            continue
        if row.statuses and not any(fault.status & int(bit, 16) for bit in row.statuses.split()):
            continue
        return row.bucket, row.look
    return "", ""
