"""Name the hosts of each diagnosis, and let what a node reports overrule what a job could only guess.

A program sees the same CUDA error whether it or the GPU is at fault. The kernel log and the tools of the same
host know which. The overruled diagnosis stays as a remark in the one that explains it.
"""

import re
from collections.abc import Callable, Iterator, Sequence

from msgspec.structs import replace

from gridagent.common.signals.lines import unwrap
from gridctl.diagnose.job.unknown import origin_of_exception
from gridctl.model.health.diagnosis import EXPLAINS, Diagnosis
from gridctl.rules.diagnosis import clean, with_remarks

_OF_JOB = ("cuda.", "job.", "nccl.", "torch.", "recorder.", "reading.", "stacks.", "running.")
_GPU_FAULTS = {
    *("gpu_lost", "gsp_timeout", "gsp_error", "pmu_halt", "ecc_uncontained", "ecc_uncorrectable_dram"),
    *("nvlink_error", "nvlink_fabric_error", "nvswitch_fatal", "driver_unresponsive", "amd_ras_fatal"),
}
_FABRIC_FAULTS = {"fabricmanager_down", "fabric_registration_failed", "nvlink_fabric_error"}
#: These say that nothing identifies the cause. Any host's fault may, but only times could prove it.
_UNEXPLAINED = ("torch.timeout", "job.timeout", "job.connection-lost", "nccl.peer-closed", "job.nccl-failed")
_OF_PROGRAM = ("cuda.address", "cuda.program")
#: An access that the GPU or its peer refused.
_REFUSED_XIDS = (31, 137)
_ADDRESS = re.compile(r"[0-9.]+")


def _is_severe(one: Diagnosis) -> bool:
    return one.severity in ("critical", "fatal") and one.fault != "app"


def _broken_gpu(one: Diagnosis) -> bool:
    of_host = one.kind == "ecc_uncorrectable_dram" and not (one.xid or one.pci)
    return one.kind in _GPU_FAULTS and _is_severe(one) and not of_host


def _lost_data(one: Diagnosis) -> bool:
    return _broken_gpu(one) or one.kind == "ecc_contained"


def _upsets_kernels(one: Diagnosis) -> bool:
    return _lost_data(one) or one.kind in ("ecc_dbe", "context_switch_timeout")


def _no_gpu(one: Diagnosis) -> bool:
    unfit = one.kind == "config_mismatch" and one.why.rule.startswith("driver.")
    return unfit or _broken_gpu(one) or (one.kind == "gpu_init_failure" and _is_severe(one))


def _no_fabric(one: Diagnosis) -> bool:
    return one.kind in _FABRIC_FAULTS and _is_severe(one)


#: Rule of a job's error -> whether a diagnosis of the node explains it.
_EXPLAINED_BY: dict[str, Callable[[Diagnosis], bool]] = {
    "cuda.nvlink": _lost_data,
    "cuda.memory": lambda one: one.kind.startswith("ecc_") and _lost_data(one),
    "cuda.address": _upsets_kernels,
    "cuda.program": _upsets_kernels,
    # The program's own faults have an Xid too.
    "cuda.launch": lambda one: _lost_data(one) or bool(one.xid and one.fault == "app"),
    "job.device-number": _no_gpu,
    "cuda.no-device": _no_gpu,
    "cuda.no-context": _no_gpu,
    "job.gpu-silent": _no_gpu,
    "job.nvlink-setup": _no_fabric,
    "job.imex-channel": _no_fabric,
    "job.fabric-setup": lambda one: one.kind == "nic_firmware_dead" and _is_severe(one),
    "job.bus-error": lambda one: one.kind in ("ecc_uncorrectable_dram", "storage_lost") and _is_severe(one),
    "job.files": lambda one: one.kind == "storage_lost" and _is_severe(one),
}
#: What a device shows before it fails -> the kinds of that failure.
_FORERUNNERS = {
    "pcie_corrected": ("gpu_lost", "pcie_uncorrected", "nic_firmware_dead"),
    "dram_corrected": ("ecc_uncorrectable_dram",),
    "ecc_corrected_rate": ("ecc_uncorrectable_dram", "ecc_uncontained", "row_remap_failure"),
    "thermal_throttle": ("gpu_lost",),
}
_KEEPS_RUNNING = ("observe", "none")


def with_hosts(one: Diagnosis) -> Diagnosis:
    """Return the diagnosis with the hosts that it is about; those that only report it are left out."""
    hosts = dict.fromkeys(_named(one))
    if not hosts and one.first_failure and one.first_failure.own and one.first_failure.host:
        hosts = {one.first_failure.host: None}
    if not hosts and one.kind != "missing_data":
        hosts = dict.fromkeys(host for line in one.why.evidence if (host := unwrap(line).host))
    return replace(one, hosts=[clean(host) for host in hosts]) if hosts else one


def _named(one: Diagnosis) -> Iterator[str]:
    for event in one.events:
        named = next(filter(None, map(event.get, ("suspect", "node", "host", "nodes"))), None)
        for name in named if isinstance(named, list) else (named,):
            if isinstance(name, str) and " " not in name:  # not "an unnamed host"
                yield name


def overruled(found: Sequence[Diagnosis]) -> list[Diagnosis]:
    """Return the diagnoses without those that another input settles. They must have their hosts."""
    kept = dict(enumerate(found))
    of_nodes = [at for at, one in kept.items() if not one.why.rule.startswith(_OF_JOB)]
    ecc_error = next((at for at, one in kept.items() if one.why.rule == "cuda.memory"), None)
    for at, one in sorted(enumerate(found), key=lambda pair: pair[1].why.rule not in _OF_PROGRAM):
        if (
            one.why.rule in _OF_PROGRAM and ecc_error is not None
        ):  # bad data reaches the job's other ranks too
            del kept[at]
            cause = with_remarks(kept[ecc_error], f"{EXPLAINS}{one.why.evidence[0]}")
            kept[ecc_error] = replace(cause, first_failure=cause.first_failure or one.first_failure)
        elif one.why.rule in _UNEXPLAINED:
            kept[at] = _hinted(one, [found[other] for other in of_nodes])
        elif one.why.rule == "fabric.not_applicable" and _waits_for_fabric(one, found):
            del kept[at]
        elif explains := _test_for(one, found):
            causes = [other for other in of_nodes if explains(found[other]) and _meet(one, found[other])]
            if causes and _cover(one, [found[other] for other in causes]):
                del kept[at]
                cause = with_remarks(kept[causes[0]], f"{EXPLAINS}{one.why.evidence[0]}")
                kept[causes[0]] = replace(cause, first_failure=cause.first_failure or one.first_failure)
    return list(kept.values())


def _test_for(one: Diagnosis, found: Sequence[Diagnosis]) -> Callable[[Diagnosis], bool] | None:
    rule, text = one.why.rule, one.why.evidence[0]
    if one.action in _KEEPS_RUNNING and (failures := _FORERUNNERS.get(one.kind)):
        return lambda other: other.kind in failures and _is_severe(other) and _short(one) <= _short(other)
    if rule == "cuda.program" and "ssert" in text:  # no hardware fault makes a program assert
        return None
    if rule == "job.exception" and origin_of_exception(text) == "device":
        return _broken_gpu
    # Only this wording admits the program as the cause, and only if nothing else is wrong or unread.
    if rule == "cuda.nvlink" and "uncorrectable" not in text and "Invalid access of peer" in text:
        doubts = (
            _is_severe(other) or other.why.rule == "reading.unknown-errors"
            for other in found
            if other is not one
        )
        if not any(doubts):
            return lambda other: other.xid in _REFUSED_XIDS or _lost_data(other)
    return _EXPLAINED_BY.get(rule)


def _waits_for_fabric(one: Diagnosis, found: Sequence[Diagnosis]) -> bool:
    """Return whether CUDA waits for a fabric on this host, which therefore has one."""
    return any(other.why.rule == "cuda.fabric" and _meet(one, other) for other in found)


def _hinted(one: Diagnosis, of_nodes: Sequence[Diagnosis]) -> Diagnosis:
    cause = next((other for other in of_nodes if other.preempt_job), None)
    if cause is None:
        return one
    where = f" on {cause.hosts[0]}" if cause.hosts else ""
    return with_remarks(one, f"probably follows from {cause.kind}{where}: compare their times")


def _short(one: Diagnosis) -> set[str]:
    return {host if _ADDRESS.fullmatch(host) else host.partition(".")[0].lower() for host in one.hosts}


def _meet(one: Diagnosis, other: Diagnosis) -> bool:
    """Return whether two diagnoses may be about the same host."""
    return not (one.hosts and other.hosts) or not _short(one).isdisjoint(_short(other))


def _cover(one: Diagnosis, causes: Sequence[Diagnosis]) -> bool:
    """Return whether no host of a job's error is left unexplained. A broken node also fails its peers."""
    if len(one.hosts) <= 1 or any(cause.preempt_job for cause in causes):
        return True
    return _short(one) <= set().union(*map(_short, causes))
