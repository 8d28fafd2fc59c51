"""Recognise the lines that healthy nodes log. A kernel log gets the all-clear only if all its lines are such.

A running kernel has little to say, so each of its messages must be listed here. A booting one prints
thousands that differ from machine to machine: inside a whole boot, a plain statement is routine too.
"""

import re
from collections.abc import Iterator, Sequence

from gridagent.common.signals.host import host_event
from gridagent.common.signals.stacks import FRAME
from gridctl.diagnose.host import unknown
from gridctl.diagnose.host.wrappers import unwrap_pasted
from gridctl.diagnose.input.pieces import Line

#: Parts that training does not depend on, whatever they say.
_UNRELATED = re.compile(
    r"^(?:k?audit|type=[0-9]{4} audit|usb|hub |hid|input: |ACPI|Bluetooth|snd_|i2c|tpm|overlayfs|aufs|\[UFW"
    r"|SQUASHFS|squashfs|FAT-fs|IPVS|sr [0-9]|cdc_|rndis_|ll header"
    r"|(?:IPv4: )?martian|cfg80211|iwlwifi|wl[ap])"
    r"|^Buffer I/O error on dev sd[a-z]+, logical block 0\b|Sense Key : Not Ready"  # an empty virtual drive
    r"|apparmor=|\b(?:loop|nbd|sr|fd)[0-9]|\bveth|IN=\S{0,32} OUT=|ovs_test_tp|^Timeout policy base"
)
#: A driver's name and device, and the function that logs.
_SENDER = re.compile(
    r"(?:[\w-]{1,40} [0-9a-f]{4,8}:[0-9a-f:.]{2,7}(?: [\w.-]{1,32})?: +|nvme nvme[0-9]+: )?"
    r"(?:amdgpu: |kfd kfd: |\[drm\] |\w{1,60}:[0-9]{1,6}:\(pid [0-9]{1,9}\): ){0,3}"
)
#: How routine messages begin, after their sender.
_ROUTINE_FORMS = (
    r"\W*$|</?TASK>|-- (?:Logs|Journal|Boot|Reboot)|Linux version "
    r"|(?:Kernel c|C)ommand line: |DMI: |BIOS-e820|x86/",
    # Containers and networks come and go.
    r"\S+ port [0-9]+\(\S+\) entered \w+ state"
    r"|(?:device )?(?:\S+ ){0,2}(?:entered|left) (?:promisc|allmulti)",
    r"(?:\S+ )?renamed from |IPv6: ADDRCONF|[Bb]ridge(?:: filtering| firewalling)|8021q: |tun: |NET: Regis",
    r"Initializing XFRM|cgroup: .{0,60}(?:disabling|nested|deprecated)|nf_conntrack(?: version|: default)",
    r"(?:\S+ ){0,4}Link (?:is )?(?i:up|active)\b"
    r"|\S+ \(slave \S+ (?:Enslaving|link status definitely up|making)",
    r"(?:\S+ )?(?:Loaded )?bpfilter|wireguard: |ipip: |gre: |openvswitch: Open",
    r"(?:\S+ )?(?:changing MTU|link becomes ready)",
    # The kernel's housekeeping.
    r"perf:? interrupt took too|hrtimer: interrupt took|INFO: NMI handler .{1,60} took too|random: ",
    r"workqueue: .{1,80} hogged CPU|.{1,40}: drop_caches: |Adding [0-9]+k swap|Process accounting",
    r"(?:net_ratelimit|printk): |Key type \S+ registered|.{0,100}(?:is |using |uses )deprecated|capability: ",
    r"(?:\S+ )?(?:loading out-of-tree|module (?:license|verification|uses symbols))|Disabling lock debugging",
    r"process .{1,200} executable stack|ipmi device interface"
    r"|IPMI message handler: version|VFIO - |intel_rapl",
    # File systems and drives.
    r"(?:EXT4-fs|XFS) \S+ (?:(?:re-)?mounted|[Uu]nmounting|Mounting|Ending clean|resiz)"
    r"|fuse:? init|FS-Cache: ",
    r"\w+ filesystem being (?:re)?mounted|NFS: Registering|RPC: Registered|SGI XFS|nfs4\w+: NFSv4",
    r"Lustre: (?:Mounted|Unmounted|Lustre: Build)|LNet: (?:Added LNI|HW NUMA|Using|Accept)|libceph: loaded",
    r"pci function|[0-9/]+ default/read|Shutdown timeout set"
    r"|.{0,40}nvmexpress\.discovery|(?:nvme\w+|[sv]d[a-z]+): \w+[0-9](?: |$)",
    r"sd \S+ (?:\S+ )?(?:Attached|Write (?:Protect is off|cache)|Mode Sense|[0-9 ]+-byte)|block \S+ No UUID",
    # Devices are found and set up.
    r"\[\w{4}:\w{4}\] type |reg 0x"
    r"|(?:VF )?(?:BAR [0-9]+|ROM|bridge window):? (?:assigned |\[[^]]+\](?:$|: as))",
    r"VF(?:\(n\))? BAR|PME(?:# supported|: Signaling)|Signaling PME|supports D[12]|PCI bridge to|vgaarb: ",
    r"Adding to iommu|[Ee]nabling (?:device|Extended|HDA)"
    r"|(?:[0-9.]+ Gb/s )?available PCIe|irq [0-9]+ for MSI",
    r"(?:AER|DPC):? enabled|DPC: error containment cap|pciehp: Slot #|iommu: (?:Default|DMA domain)",
    r"(?:AMD-Vi|DMAR(?:-IR)?): (?:Found|Extended|Enabled|Host address|(?:DRHD|RMRR) base|[\w ]+ enabled$)",
    r"EDAC \S+ +(?:Ver: |Giving out|Seeking for)|MCE: In-kernel|mce: (?:Using|CPU[0-9]+: Thermal monitoring)",
    # Network adapters.
    r"firmware version: |Rate limit: |E-Switch: (?:Total|Disable|Enable|cleanup)|MLX5E: StrdRq|Supported tc",
    r"Port module event: module [0-9]+, Cable plugged|PCIe slot (?:advertised suff|power capability was not)",
    r"Flow counters bulk|lag map|mlx5e: IPSec|\S+ Mellanox Connect"
    r"|Setup irq|IB device registered|MAC address",
    r"(?:\S+ )?(?:Intel\(R\)|Copyright|Elastic (?:Fabric|Network))|added PHC|Using MSI-X|Features: ",
    # GPUs.
    r"NVRM: loading |nvidia-nvlink: (?:Nvlink Core is|Unregistered|nvlink driver (?:open|close))",
    r"nvidia[-_](?:uvm|modeset): (?:Load|Unload|Allocated GPU|Freed GPU)"
    r"|\[nvidia-drm\] .{1,24} (?:Unl|L)oading",
    r"nvidia-nvswitch[0-9]*: (?:Probing device|using MSI|open \(major)"
    r"|nvidia_fs: (?:Initializing|registered)",
    r"gdrdrv:\w+:(?:loading|device registered|dbg|Persistent)"
    r"|Initialized \S+ [0-9]|amdgpu (?:kernel modes|vers)",
    r"ring \S+ uses VM inv|(?:VRAM|GART|AGP): [0-9]|[0-9]+M of \w+ memory ready"
    r"|SMU is initialized|added device",
    r"Fetched VBIOS|ATOM BIOS|Virtual CRAT|Topology: Add|(?:MEM|SRAM) ECC is active"
    r"|RAS INFO: ras initialized",
    r"Freeing queue vital buffer|SE [0-9]+, SH per|XGMI: Add node"
    r"|add ip block|Allocated [0-9]+ bytes on gart",
)
_ROUTINE = re.compile("|".join(_ROUTINE_FORMS))
#: Names and settings that only sound like a failure.
_NAMES = re.compile(
    r"(?:[Cc]ommand line|BOOT_IMAGE).*|\S{1,40}=\S*|link is not ready"
    r"|(?:for )?low memory corruption|crash dump"
    r"|Correctable Errors collector|for corrected errors|hard-?lockup (?:watchdog|detector)|hang workarounds"
    r"|ASPM: .*|applying workaround|error containment.*|[Tt]imeout set"
)
#: No boot excuses these, from any part of the kernel.
_GRAVE = re.compile(
    r"^(?:WARNING: CPU|Call [Tt]race|RIP: |pc : |traps: )|cut here"
    r"|I/O [Ee]rror|oom[-_]|\b(?i:hung|hangs?|stuck"
    r"|stall(?:s|ed)?|wedged|fatal|corrupt\w*|uncorrect\w+|unrecover\w+"
    r"|segfault|lockup|lost|dead|died|evicted"
    r"|degraded|throttled|overheat\w*|out of memory|allocation failure"
    r"|not responding|storm|nobody cared|killed"
    r"|table full|blocked for|hardware error|machine check|fallen|dazed|S?Xid(?= \()|unstable|unhealthy)\b"
)
#: What the drivers of a node's own devices say of trouble without calling it an error.
_UPSET = re.compile(
    r"\b(?i:down|reset(?:ting)?|recover\w*|remov\w+|abort\w*|retry\w*"
    r"|retrain\w*|giving up|not present|unplugged"
    r"|corrected|offline|bad|synd\w*|exceed\w*|suspend(?:ed|ing)|frozen|disconnect\w*|containment|sense)\b"
)
_STARTED = re.compile(
    r"(?i)(?<!not )\b(?:load(?:ed|ing)|register(?:ed|ing)|initiali[sz](?:ed|ing)|version)\b"
)
_STORAGE = re.compile(r"Lustre|LNet|nfs|NFS|(?:lib)?ceph|beegfs|EXT4|BTRFS|JBD2|md[:/0-9]|bond|smpboot")
#: In an excerpt, somebody picked these lines; in a whole boot, the kernel goes on to assign the ranges anew.
_UNASSIGNED = re.compile(r"(?<!VF )BAR (?!6|1[3-6]).{0,100}(?:failed to assign|no space for) \[mem")
#: Programs whose failures are a user's.
_USERS = ("sshd", "sudo", "su", "login", "CRON", "cron", "audit", "dbus-daemon", "snapd", "postfix")
_OWN_PART = re.compile(
    r"(?i)nvidia|nvlink|gpu|dcgm|slurm|munge|kubelet|containerd|rdma|openibd|mlx|nvme|mount"
)
_BOOT_S = 120
#: With so many different lines, a boot is no excerpt.
_BOOT_FORMS_MIN = 100
_CHARS_MAX = 1024


def unusual(lines: Sequence[Line]) -> Iterator[Line]:
    """Yield the lines of a kernel or system log, one of each form, that are not known to be routine."""
    records = [unwrap_pasted(line) for line in lines]
    booting, began_s = [], None
    for record in records:
        t_s = record.t_unix_s or record.year_s or 0.0
        if record.message.startswith("Linux version "):
            began_s = t_s
        age_s = record.uptime_s if record.uptime_s is not None or began_s is None else t_s - began_s
        booting.append(age_s is not None and age_s <= _BOOT_S)
    whole = sum(booting) >= _BOOT_FORMS_MIN
    for line, record, early in zip(lines, records, booting, strict=True):
        message = record.message[:_CHARS_MAX].strip()
        if not record.kernel or message.startswith("systemd"):
            routine = _is_routine_of_program(record.program, message)
        else:
            routine = is_routine(message) or (
                early and (whole or _has_started(message)) and _is_plain(message)
            )
        if not routine:
            yield line


def is_weighed(line: str) -> bool:
    """Return whether a rule decides by the lines around if this one matters, so that silence is a verdict."""
    event = host_event(unwrap_pasted(line).message)
    return event is not None and event.says in ("port_down", "cable", "drive_error", "no_drive")


def sounds_like_trouble(line: str) -> bool:
    """Return whether a line that is not routine is also worded as a failure."""
    message = unwrap_pasted(line).message[:_CHARS_MAX].strip()
    return bool(_GRAVE.search(message)) or unknown.worded_as_fault(message)


def is_routine(message: str) -> bool:
    """Return whether a kernel message is one that healthy nodes print."""
    if _UNRELATED.search(message):
        return True
    if _UNASSIGNED.search(message):
        return False
    text, sender = _NAMES.sub("", message), _SENDER.match(message)
    if unknown.is_harmless(message):
        return True
    listed = _ROUTINE.match(message, sender.end() if sender else 0)
    return bool(listed) and not _GRAVE.search(text) and not unknown.worded_as_fault(text)


def _has_started(message: str) -> bool:
    return bool(_STARTED.search(message)) and not unknown.worded_as_fault(message)


def _is_plain(message: str) -> bool:
    """Return whether a message of a booting kernel reports no trouble. Probing for absent devices is none."""
    text = _NAMES.sub("", message)
    if unknown.is_harmless(message):
        return True
    if _GRAVE.search(text) or FRAME.match(f" {message}") or message.startswith("NVRM"):
        return False
    own = unknown.subject_of(message) or _STORAGE.match(message)
    return not (own and (_UPSET.search(text) or unknown.worded_as_fault(text)))


def _is_routine_of_program(program: str, message: str) -> bool:
    if program.partition("/")[0] in _USERS:
        return True
    failed = unknown.worded_as_fault(message) and _OWN_PART.search(f"{program} {message}")
    return not (failed or _GRAVE.search(message)) or "condition check" in message
