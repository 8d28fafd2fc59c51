"""Parse kernel messages about the host: boots, memory, heat, hung tasks, slots, ports, drives.

Forms as printed by the Linux kernel (drivers/edac/edac_mc.c, arch/x86 therm_throt.c, kernel/hung_task.c,
mm/oom_kill.c, drivers/nvme/host, net/sunrpc), by network drivers, Lustre's client and systemd-journald.
Users choose task names, so a name is only data and never decides anything by itself.
"""

import re

import msgspec

_BOOT = re.compile(r"Linux version [0-9]|Command line: BOOT_IMAGE=|-- (?:Reboot|Boot [0-9a-f]{8,32}) ?-*")
_EDAC = re.compile(
    r"EDAC (?:\S{1,20} )?MC(?P<mc>[0-9]{1,3}): (?P<count>[0-9]{1,12}) (?P<kind>CE|UE) (?P<rest>.{0,600})",
    re.DOTALL,
)
_DIMM = re.compile(r".{0,120}? on (?P<dimm>.{1,120}?) \(", re.DOTALL)
_HEAT = re.compile(
    r"(?:mce: )?CPU(?P<cpu>[0-9]{1,5}): (?P<scope>Core|Package) temperature"
    r"(?: (?P<above>above threshold), cpu clock throttled \(total events = (?P<total>[0-9]{1,12})\)"
    r"|/speed normal)"
)
_HUNG = re.compile(
    r"INFO: task (?P<task>.{1,32}):[0-9]{1,10} blocked (?:in I/O wait )?for more than "
    r"(?P<seconds>[0-9]{1,6}) seconds"
)
_STUCK = re.compile(
    r"(?P<panic>Kernel panic - not syncing)"
    r"|(?:(?:NMI )?watchdog: )?(?:BUG: soft lockup - CPU|Watchdog detected hard LOCKUP)"
)
_SLOT = re.compile(
    r"mlx5_core (?P<pci>[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-7])[: ].{0,80}?"
    r"Detected insufficient power on the PCIe slot \((?P<watts>[0-9]{1,4})W\)"
)
#: mlx5's health check. Severities are the kernel's: 3 is an error, lower is worse.
_FIRMWARE = re.compile(
    r"mlx5_core (?P<pci>[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-7])[: ].{0,80}?"
    r"(?:(?P<dead>device's health compromised|Health issue observed, .{1,60}, severity\([0-3]\)"
    r"|synd 0x(?:1|7|8): |health recovery flow aborted|health recovery failed|Fatal error [0-9] detected)"
    r"|(?P<back>health recovery succeeded))"
)
#: Most NIC drivers use the same wording: "ice 0000:5e:00.0 eth0: NIC Link is Down".
_PORT = re.compile(
    r"[a-z][a-z0-9_]{1,15} (?P<pci>[0-9a-fA-F]{4,8}:[0-9a-fA-F]{2}:[0-9a-fA-F]{2}\.[0-7])(?: [\w.-]{1,32})?: "
    r"(?:(?:Port: [0-9]{1,3} )?(?:NIC )?Link (?:is )?(?:(?P<down>down)|up|active)\b"
    r"|Port module event.{0,40}?, (?:(?P<hot>(?:Cable error, )?High Temperature)"
    r"|(?P<cable>Cable (?:error|(?P<unplugged>unplugged))))|(?P<probe>firmware version: ))",
    re.IGNORECASE,
)
_SERVER = re.compile(
    r"nfs: server (?P<nfs>\S{1,100}) (?:(?P<silent>not responding)|OK)"
    r"|Lustre(?:Error)?: .{1,200}?(?:(?P<lost>Connection to|evicted by)|Connection restored to) "
    r"(?P<lustre>[^\s;]{1,100})"
)
_OOM = re.compile(
    r"(?P<scope>Memory cgroup out of memory|Out of memory)(?:: |, )"
    r"Kill(?:ed)? process [0-9]{1,10} \((?P<task>.{1,32}?)\)"
)
_DRIVE = re.compile(
    r"nvme (?P<drive>nvme[0-9]{1,4}): (?:(?P<lost>Removing after probe failure|"
    r"Disabling device after reset failure|Device not ready; aborting|"
    r"controller is down; will reset: CSTS=0xffffffff)|I/O .{0,60}timeout)"
)
_BLOCK = re.compile(
    r"(?:blk_update_request: |print_req_error: )?(?:(?:critical )?(?:medium|target) error|I/O error), dev "
    r"(?P<drive>[a-z0-9]{2,32}), sector(?P<optional> [0-9]{1,20} op 0x[0-9a-f]:\((?:DISCARD|WRITE_ZEROES))?"
)
_ARRAY = re.compile(r"md/raid[0-9]{0,2}:\w{1,32}: Disk failure on (?P<drive>[\w-]{1,32})")
#: Block devices that are files, memory, network exports or empty trays. A drive below them reports itself.
_NO_DRIVE = re.compile(r"(?:loop|nbd|sr|fd|zram|ram)[0-9]")
_FILESYSTEM = re.compile(
    r"(?:EXT4-fs|XFS|BTRFS|btrfs)(?: \S{1,20})? \((?:device )?(?P<drive>[\w-]{1,40})\)?.{0,200}?"
    r"(?:Remounting filesystem read-only|[Ss]hutting down filesystem|forced readonly)"
)
#: Every match of `_FILESYSTEM` contains one of these; the pattern is slow to reject ordinary mount messages.
_FILESYSTEM_KEYWORDS = ("Remounting", "hutting down", "forced readonly")
_RESET_REQUIRED = re.compile(r"NVRM: (?!Xid).{0,200}NV_ERR_RESET_REQUIRED")
_OUT_OF_SYNC = re.compile(r"NVRM: (?!Xid).{0,200}NV_ERR_FABRIC_STATE_OUT_OF_SYNC")
_RX_DETECT = re.compile(
    r"NVRM: (?:GPU[0-9]{1,3} )?knvlink\w{1,80}: "
    r"(?:Failed to update Rx Detect Link mask|Getting peer.{0,12} postRxDetLinkMask failed)"
)
_GAP = re.compile(r"/dev/kmsg buffer overrun, some messages lost|(?:imjournal|imuxsock).{0,60}lost")


class HostEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A host event.

    `says` is its kind: boot, ce, ue, hot, cool, hung, slot_power, nic_dead, nic_back, port_down, port_up,
    cable, port_hot, nic_probe, oom, drive_lost, drive_error, no_drive, files_away, files_back,
    reset_required, fabric_out_of_sync, rx_detect, api_mismatch, machine_check, panic, lockup, gap.
    After "hung", its call trace gives one of hung_driver, hung_files, hung_other and hung_untraced.
    """

    says: str
    unit: str = ""  #: the affected DIMM, CPU, task, device, drive or server
    count: int = 1  #: errors, or watts, or the CPU's own count of events
    mark: str = ""  #: OVERFLOW; Core or Package; cgroup; unplugged; a hung task's message and frame


def host_event(message: str) -> HostEvent | None:
    """Parse a kernel message about the host; return None for any other message."""
    if _BOOT.match(message):
        return HostEvent(says="boot")
    if match := _EDAC.match(message):
        return _memory(match)
    if match := _HEAT.match(message):
        kind = "hot" if match["above"] else "cool"
        return HostEvent(
            says=kind, unit=f"CPU{match['cpu']}", count=int(match["total"] or 0), mark=match["scope"]
        )
    if match := _HUNG.match(message):
        return HostEvent(says="hung", unit=match["task"], count=int(match["seconds"]))
    if match := _STUCK.match(message):
        return HostEvent(says="panic" if match["panic"] else "lockup")
    if match := _SLOT.match(message):
        return HostEvent(says="slot_power", unit=match["pci"].lower(), count=int(match["watts"]))
    if match := _FIRMWARE.match(message):
        return HostEvent(says="nic_dead" if match["dead"] else "nic_back", unit=match["pci"].lower())
    if match := _OOM.match(message):
        return HostEvent(
            says="oom", unit=match["task"], mark="cgroup" if match["scope"].startswith("Mem") else ""
        )
    return _port(message) or _drive(message) or _server(message) or _driver(message)


def log_gap(message: str) -> HostEvent | None:
    """Parse a log daemon's notice of lost records; `message` comes from a process, not from the kernel."""
    return HostEvent(says="gap") if _GAP.search(message[:300]) else None


def _memory(match: re.Match[str]) -> HostEvent:
    where = _DIMM.match(match["rest"])
    return HostEvent(
        says=match["kind"].lower(),
        unit=where["dimm"] if where else f"MC{match['mc']}",
        count=int(match["count"]),
        mark="OVERFLOW" if "OVERFLOW" in match["rest"] else "",
    )


def _port(message: str) -> HostEvent | None:
    match = _PORT.match(message)
    if match is None:
        return None
    kinds = {"cable": "cable", "hot": "port_hot", "probe": "nic_probe", "down": "port_down"}
    kind = next((kind for group, kind in kinds.items() if match[group]), "port_up")
    return HostEvent(says=kind, unit=match["pci"].lower(), mark="unplugged" if match["unplugged"] else "")


def _server(message: str) -> HostEvent | None:
    match = _SERVER.match(message)
    if match is None:
        return None
    unreachable = match["silent"] or match["lost"]
    return HostEvent(says="files_away" if unreachable else "files_back", unit=match["nfs"] or match["lustre"])


def _drive(message: str) -> HostEvent | None:
    if match := _DRIVE.match(message):
        return HostEvent(says="drive_lost" if match["lost"] else "drive_error", unit=match["drive"])
    if match := _BLOCK.match(message):
        refused = match["optional"] and "target error" in match[0]  # a command that the drive does not have
        harmless = refused or _NO_DRIVE.match(match["drive"])
        return HostEvent(says="no_drive" if harmless else "drive_error", unit=match["drive"])
    if match := _ARRAY.match(message):
        return HostEvent(says="no_drive" if _NO_DRIVE.match(match[1]) else "drive_lost", unit=match[1])
    if any(word in message for word in _FILESYSTEM_KEYWORDS) and (match := _FILESYSTEM.match(message)):
        return HostEvent(says="no_drive" if _NO_DRIVE.match(match[1]) else "drive_lost", unit=match[1])
    return None


def _driver(message: str) -> HostEvent | None:
    if _RX_DETECT.match(message):
        return HostEvent(says="rx_detect")
    if message.startswith("NVRM: API mismatch"):
        return HostEvent(says="api_mismatch")
    if _RESET_REQUIRED.match(message):
        return HostEvent(says="reset_required")
    return HostEvent(says="fabric_out_of_sync") if _OUT_OF_SYNC.match(message) else None
