"""Judge the lines of kernel and system logs that no rule knows.

A line is reported if it comes from the driver of a GPU, a network adapter, PCIe, memory or a drive, is an
error by its level (or by its wording, where the log has no levels), and is not one that healthy nodes print.
"""

import re
from collections.abc import Sequence

from gridagent.common.signals.lines import unwrap
from gridagent.common.signals.stacks import FRAME, GPU_MODULES

_PCI = r"[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]"
_ADAPTERS = (
    r"mlx[45]\w{0,12}|efa|ena|cxi\w{0,12}|sbl|bnxt_(?:en|re)|ice|i40e|iavf|ixgbe|igb|irdma|idpf|hfi1\w{0,4}"
    r"|ionic\w{0,5}|qed[er]?|gve|mana|cxgb4|ib_\w{1,12}|rdma_\w{1,12}"
)
#: What a message is about, by its beginning. The first match counts.
_SUBJECTS = {
    "pcie": rf"[\w-]{{1,40}} {_PCI}: {{1,8}}(?:AER|DPC|PCIe Bus Error)"
    r"|(?:pcieport|pciehp|pci|vfio-pci|dpc) [0-9a-f]{4}|AER: |PCIe? ?(?:Bus )?[Ee]rror",
    "iommu": rf"(?:[\w-]{{1,40}} {_PCI}: )?(?:AMD-Vi|DMAR)\b|arm-smmu|iommu ivhd",
    "nvidia": r"NVRM|nvidia|NVSwitch|nv_(?:peer_)?mem|gdrdrv|\[drm[^\n]{0,80}\[nvidia",
    "amd": r"amdgpu|amdkfd|kfd\b|\[drm[^\n]{0,80}amdgpu",
    "memory": r"mce: |MCE\b|EDAC |(?:\{[0-9]{1,10}\} ?)?\[Hardware Error\]|(?:\[Firmware Warn\]: )?GHES"
    r"|BERT: |Memory failure|[Ss]oft.offlin|RAS: |cxl|Uhhuh\. NMI|NMI: (?:PCI|IOCK)",
    "adapter": rf"(?:{_ADAPTERS})\b|infiniband |ib[0-9p]\w{{0,12}}: |(?:\S{{1,32}} ){{0,3}}NETDEV WATCHDOG"
    r"|LNetError|bond\w{1,12}: now running without",
    "files": r"LustreError: .{0,200}(?:LBUG|rc = -(?:5|107|108|110)\b)",
    "thermal": r"thermal thermal_zone[0-9]{1,3}: critical",
    "drive": r"(?:block )?nvme|Buffer I/O error on dev(?:ice)? nvme|md/raid|megaraid_sas"
    r"|sd [0-9:]{7,24} .{0,60}(?:(?:Medium|Hardware) Error|Unrecovered read|rejecting I/O|Device offlined)"
    r"|BTRFS(?::| error| critical) .{0,8}\(device (?!loop|nbd)"
    r"|ata[0-9.]{1,8}: (?:exception|failed command|error)|(?:EXT4-fs error|XFS) \((?:device )?+(?!loop|nbd)",
}
_SUBJECT = re.compile("|".join(f"(?P<{name}>{pattern})" for name, pattern in _SUBJECTS.items()))
_FAULT = re.compile(
    r"(?<![a-z])(?:errors?|err|fail(?:s|ed|ing|ures?)?|fatal|faults?|time[d ]{0,2}outs?|unable|cannot|can.t"
    r"|could ?n.t|could not|not (?:respond|ready|recover|accessible)|unresponsive|hung|hang|stuck|locked"
    r"|un(?:correct|recover)\w{0,8}|corrupt\w{0,4}|invalid|assert\w{0,4}|exception|critical|overheat\w{0,3}"
    r"|over.?(?:temp|current)\w{0,8}|lost|dead|crash\w{0,3}|halt(?:ed)?|poison\w{0,3}|mismatch|degraded"
    r"|denied|inaccessible|unavailable|fallen|bad state|reset(?:ting)? (?:required|controller|adapter)"
    r"|malicious|NMI received|event 0x[0-9a-f]{2} received|out of memory"
    r"|offline device|offlined|without any active|capacity change from [0-9]{1,20} to 0|LustreError"
    r"|high temp\w{0,8})(?![a-z])",
    re.IGNORECASE,
)
#: What healthy nodes print, mostly while they boot.
_HARMLESS_FORMS = (
    r"module verification failed|taints kernel|module license|loading NVIDIA UNIX",
    r"Cannot find any crtc|No compatible format found|Unable to read EDID|\[NV_ERR_NOT_SUPPORTED\]",
    # The firmware's assignment of addresses is redone, and I/O ports are too few for all bridges.
    r"(?:VF BAR|BAR (?![0-5]\b.{0,60}64bit pref)[0-9]|ROM|bridge window).{0,100}failed to assign",
    r"(?:BAR [0-9]|ROM|bridge window).{0,100}(?:can't (?:assign|claim)|no space for)",
    r"can't claim (?:BAR|VF BAR)|can't derive routing|(?<!BAR [0-5]: )failed to assign \[",
    r"VPD access failed|invalid VPD|disabling VPD access|DOE: \[|invalid \(\[bus .{5}\]\), reconfiguring",
    r"megaraid_sas .{0,60}(?:TaskAbort/Reset timeout|firmware crash dump|Online Controller Reset)",
    r"Invalid PCI ROM|DPC: (?:error containment capabilities|RP PIO log size)|AER: enabled|_OSC",
    r"ASPM|of_irq_parse_pci|workaround|quirk(?!\w*\+0x\S+$)",
    r"DMAR.{0,40}(?:Firmware Bug|Failed to find handle|feature \w{1,20} inconsistent)",
    r"AMD-Vi: Unable to (?:read/)?write to IOMMU perf",
    r"EDAC .{0,40}(?:ECC (?:is )?disabled|Failed to register|Couldn't find mci|not found|No ECC support)",
    r"EDAC .{0,20}Error probing|GHES: (?:APEI firmware first|Failed to enable APEI)",
    r"RAS: Correctable Errors collector|mce: (?:Unable to init|CPU supports)",
    r"BERT: (?:Boot Error Record Table support|Total records found: 0)",
    # A monitor or a container asks for a register or a setting that this function does not have.
    r"(?:ACCESS_REG|QUERY_\w{1,40})\(0x[0-9a-f]{1,4}\) op_mod\S{1,12} failed(?:$|, status bad (?:param|op))",
    r"query_mcia_reg failed|mlx5_query_module_(?:eeprom|id)|mlx5e_get_module_\w{1,20}",
    r"mlx5_fw_tracer|FWTracer: Ownership|failed to kill vid|firmware level support is missing",
    r"[Dd]irect firmware load for|firmware: failed to load|DDP package|PTP (?:init|reset) failed",
    r"LLQ is not supported|Feature [0-9]{1,3} isn't supported|Unable to (?:set|get) (?:host attr|RSS)",
    r"optional .{0,40} not available|SECUREDISPLAY|Runtime PM not available|(?i:smu driver if version)",
    r"(?:\s0|\b[Nn]o) (?:new )?(?:(?:un)?correctable |deferred )?(?:hardware )?errors? (?:detected|found)",
    r"[Tt]imeout set to|lockup_timeout|missing or invalid SUBNQN|failed to set APST|Ignoring bogus",
    r"Identify (?:NS List|Descriptors) failed|Could not set queue count",
)
_HARMLESS = re.compile("|".join(_HARMLESS_FORMS))
#: NVIDIA's driver is silent while all is well, except for these; it words many errors as plain statements.
_NVIDIA_ROUTINE = re.compile(
    r"NVRM: (?:GPU at |GPU Board Serial|GPU \S{1,16} GPU serial number|Persistence mode is deprecated"
    r"|.{0,40}(?:VGA console|primary VGA|text-mode VGA|other console|limited to, vesafb|corruption and stab)"
    r"|.{0,40}(?:DSM|memdescPrint|PAT (?:configuration|support))|\s*$)"
)
#: The kernel's own failures, and crashes in the GPU's libraries.
_OOPS = re.compile(
    r"BUG: |Oops[: ]|kernel BUG at|general protection fault|Unable to handle kernel|Internal error: "
    r"|rcu: INFO: \w{1,16} (?:self-)?detected stall"
    r"|.{1,48}: segfault at .{0,120} in lib(?:nccl|cuda\.|nvidia|rccl)"
)
#: A warning counts only inside one of the drivers.
_IN_DRIVER = re.compile(
    r"(?:WARNING: |RIP: |pc : ).{0,300}(?:dev_watchdog|drivers/(?:pci|iommu|edac)/|\+0x[0-9a-f/x]{3,24} "
    rf"\[(?:nvidia\w{{0,12}}|amd\w{{1,12}}|nvme\w{{0,8}}|{_ADAPTERS})[] ])"
)
_DAEMONS = ("nvidia-", "nv-", "mcelog", "rasdaemon", "smartd", "opensm", "slurm")
_LEVELS = ("emerg", "alert", "crit", "err", "warn", "notice", "info", "debug")
_LEVEL = re.compile(
    r"<(?P<priority>[0-9]{1,3})>|(?P<kmsg>[0-9]{1,4}),[0-9]{1,20},[0-9]{1,20},"
    rf"|(?:kern {{0,4}}:|.{{0,300}}? kern\.)(?P<name>{'|'.join(_LEVELS)})"
)
_ERROR, _WARNING = _LEVELS.index("err"), _LEVELS.index("warn")
#: `dmesg --time-format iso`. Other lines that begin with a date are a program's.
_DMESG_ISO = re.compile(r"[0-9]T[0-9:]{8},[0-9]{6}[+-]")
_DATED = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}[T ]")
#: Messages that are the kernel's even without a wrapper, as `dmesg -t` prints them.
_KERNEL = re.compile(
    rf"[\w-]{{1,40}} (?:{_PCI}|[0-9]{{1,3}}:[0-9]{{1,3}}:[0-9]{{1,3}}:[0-9]{{1,3}})[: ]|NVRM: |\[drm[]:]"
    r"|(?:nvidia[-_](?:uvm|modeset|nvlink|nvswitch[0-9]{0,2}|peermem|fs)|nvidia|amdgpu|kfd|mce|x86/\w{1,12}"
    r"|ACPI|PCI|DMAR(?:-IR)?|AMD-Vi|iommu|RAS|GHES|BERT|smp|smpboot|rcu|clocksource|audit|IPv6|NET|PM|Lustre"
    r"|LustreError|LNetError|nfs|NFS|RPC|overlayfs|perf|hrtimer|usbcore|BIOS-e820|Memory failure|watchdog|pnp"
    r"|docker[0-9]|cni[0-9]|bond[0-9]|veth\w{1,12}|ata[0-9.]{1,8}): |Linux version [0-9]|Command line: "
    r"|(?:\{[0-9]{1,10}\} ?)?\[Hardware Error\]|EDAC \w|nvme nvme|usb (?:usb)?[0-9]|pci_bus "
    r"|infiniband \w{1,32}: |INFO: task |Call Trace:| ?</?(?:TASK|IRQ)>|task:.{1,32} state:|CPU: [0-9]{1,5} "
    r"|R(?:IP|SP|AX|DX|BP|1[03]): +[0-9a-f]{4}|Code: [0-9a-f]{2} |Hardware name: |Modules linked in:"
    r"|\"echo 0 > /proc| {1,8}(?:Not tainted|Tainted:) |-{3,12}\[ |(?:Buffer )?I/O error(?:,| on) dev"
    r"|(?:EXT4-fs|XFS) \(|systemd\[1\]: |nvidia-peermem |Out of memory: Kill"
)
#: With this share of such messages, the other lines of an input are taken to be the kernel's too.
_KERNEL_SHARE_MIN, _KERNEL_LINES_MIN = 0.25, 20


def subject_of(message: str) -> str:
    """Return what a kernel message is about: a key of `_SUBJECTS`, "trace" for a call trace, or ""."""
    if "+0x" in message:
        return "trace"
    match = _SUBJECT.match(message.lstrip())
    return (match.lastgroup or "") if match else ""


def is_kernel_line(line: str) -> bool:
    """Return whether a line is from the kernel's log, by its wrapper or by its message."""
    record = unwrap(line)
    if not record.kernel:
        return False
    if record.message != line and (record.program or not _DATED.match(line) or _DMESG_ISO.search(line[:40])):
        return True
    return bool(_KERNEL.match(record.message) or FRAME.match(record.message) or _OOPS.match(record.message))


def is_log_line(line: str) -> bool:
    """Return whether a line is from a kernel or system log."""
    return is_kernel_line(line) or not unwrap(line).kernel or line.startswith(("-- Logs ", "-- Journal "))


def is_bare_log(lines: Sequence[str]) -> bool:
    """Return whether these lines, one of each form, are a long kernel log without times."""
    head = lines[:2000]
    known = sum(bool(_KERNEL.match(line)) for line in head)
    return known >= max(_KERNEL_LINES_MIN, _KERNEL_SHARE_MIN * len(head))


def sounds_like_fault(line: str) -> bool:
    """Return whether a log line is an error of a GPU, network, PCIe, memory or drive driver."""
    record = unwrap(line)
    message = record.message[:1024]
    if not record.kernel:
        return record.program.startswith(_DAEMONS) and worded_as_fault(message)
    if _OOPS.match(message) or _IN_DRIVER.match(message):
        return True
    if frame := FRAME.match(message):
        return frame["module"] in GPU_MODULES and not frame["stale"]
    subject, level = subject_of(message), _level(line)
    if subject in ("", "trace"):
        return False
    if message.startswith("NVRM: "):
        return not is_harmless(message)
    if level is not None and level <= _ERROR:
        return not _HARMLESS.search(message)
    # NVIDIA's driver prints its errors as notices.
    return (level in (None, _WARNING) or subject == "nvidia") and worded_as_fault(message)


def is_harmless(message: str) -> bool:
    """Return whether a message sounds like an error, but healthy nodes print it."""
    return bool(_NVIDIA_ROUTINE.match(message) or _HARMLESS.search(message))


def worded_as_fault(message: str) -> bool:
    """Return whether a text has words of failure, and is not one that healthy nodes print."""
    return bool(_FAULT.search(message)) and not _HARMLESS.search(message)


def _level(line: str) -> int | None:
    match = _LEVEL.match(line)
    if match is None:
        return None
    return _LEVELS.index(match["name"]) if match["name"] else int(match["priority"] or match["kmsg"]) & 7
