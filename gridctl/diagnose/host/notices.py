"""Diagnose kernel messages that each stand for one rule, mostly about how the node is set up."""

import re
from collections.abc import Iterator, Sequence

import msgspec

from gridctl.model.health.diagnosis import Diagnosis
from gridctl.rules.diagnosis import clean, rule
from gridctl.rules.driver_setup import CANNOT_START, EXPLAINED

_PCI = re.compile(r"\b[0-9a-f]{4}:[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")
#: Counts only beside a failed start: some drivers go on without the file.
_NO_FIRMWARE = "driver.no_firmware"
_ADAPTER = r"(?:infiniband \w{1,32}|efa \S{12}(?: \w{1,32})?): "
#: Rule, the subject of the lines that come with it (see `unknown.subject_of`), and the message.
_NOTICES = (
    *((name, "nvidia", pattern) for name, pattern in CANNOT_START.items()),
    (
        "driver.not_bound",
        "nvidia",
        r"NVRM: (?:The NVIDIA probe routine was not called|GPU \S+ is already bound)",
    ),
    (
        _NO_FIRMWARE,
        "",
        r"(?:nvidia|amdgpu) \S{12}: (?:Direct firmware load for|firmware: failed to load) "
        r"(?:nvidia/\S{1,20}/gsp\w{0,12}|amdgpu/\w{1,40}_(?:sos|smc|rlc|mec|sdma))\.bin",
    ),
    (
        "driver.boot_timeout",
        "nvidia",
        r"NVRM: .{0,60}(?:FSP command timed out|FSP boot cmds failed|Timeout waiting for lockdown release"
        r"|unexpected WPR2 already up)",
    ),
    ("fabric.mismatch", "", r"nvidia-nvswitch: Version mismatch"),
    ("driver.no_power", "nvidia", r"NVRM: .{0,60}does not have the necessary power cables"),
    ("driver.no_memory", "nvidia", r"NVRM: .{0,200}\[NV_ERR_NO_MEMORY\]"),
    ("iommu.fault", "iommu", r"(?:nvidia|mlx5_core) \S{12}: AMD-Vi: Event logged \[IO_PAGE_FAULT"),
    ("nic.command_timeout", "adapter", r"mlx5_core .{0,160}timeout\. Will cause a leak of a command"),
    (
        "nic.command_timeout",
        "adapter",
        rf"{_ADAPTER}(?:Wait for completion \(polling\) timeout|The device didn't send any completion)",
    ),
    (
        "nic.probe_failed",
        "adapter",
        r"(?:mlx[45]_core|efa|bnxt_en|ice|ionic)(?:: probe of \S{12}| \S{12}: probe with driver \w{1,20})"
        r" failed with error -(?!517)",  # -517 defers the probe
    ),
    (
        "nic.no_resources",
        "",
        rf"{_ADAPTER}(?:Failed to (?:process command (?:REG_MR|CREATE_[QCA]|ALLOC_)|register mr"
        r"|create [qca][pqh]|allocate (?:pd|uar)|pin and map user).{0,80}(?:err |\[)-(?:12|14|22)\b"
        r"|.{0,80}umem.get failed.{0,4}-(?:12|14)\b)",
    ),
    (
        "nic.no_resources",
        "",
        r"(?:infiniband mlx5_|mlx5_core ).{0,120}"
        r"(?:reg mr failed|CREATE_(?:MKEY|[QC][PQ])\().{0,120}[ (]-12\b",
    ),
    (
        "lspci.slow",
        "",
        r"mlx5_core .{0,80}limited by .{1,20} PCIe x[1248] link at .{1,80} PCIe x16 link",
    ),
    ("cpu.too_hot", "thermal", r"(?:thermal \w{1,32}: c|C)ritical temperature reached"),
    ("amd.reset", "amd", r"amdgpu .{0,40}(?:GPU reset begin|device wedged, but recovered)"),
)
_MESSAGES = re.compile("|".join(f"({pattern})" for _, _, pattern in _NOTICES))
#: Every such message has one of these, or the name of a GPU's driver.
WORDS = (
    "IO_PAGE_FAULT",
    "Will cause a leak",
    "bandwidth, limited by",
    "ritical temperature",
    " nvidia/",
    " failed with error -",
    *("Failed to process command", "Failed to register mr", "Failed to create ", "Failed to allocate "),
    *("Failed to pin and map", "get failed", "Wait for completion", "send any completion"),
    *("reg mr failed", "CREATE_"),
)
#: Rule -> the beginnings of the rules that explain it, if they apply to the same node.
_EXPLAINED_BY = {
    "driver.boot_timeout": (EXPLAINED,),
    "nic.command_timeout": ("nic.firmware_",),
    "nic.probe_failed": ("nic.firmware_", "nic.command_timeout"),
    "amd.reset": ("amd.",),
}
#: These do not explain a reset.
_PASSING = ("amd.corrected", "amd.page_fault")
_HOSTS_MAX = 4096
_DEVICES_MAX = 64


class _Seen(msgspec.Struct):
    lines: int = 0
    messages: dict[str, str] = {}  #: address, or "" -> the first message


class Notices:
    """Collect the messages of all nodes."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[str, _Seen]] = {}  #: node -> rule -> messages

    def take(self, host: str, message: str) -> str | None:
        """Process one message; return its subject, or None if it is none of these."""
        match = _MESSAGES.match(message)
        if match is None or (host not in self._seen and len(self._seen) >= _HOSTS_MAX):
            return None
        name, subject, _ = _NOTICES[(match.lastindex or 0) - 1]
        seen = self._seen.setdefault(host, {}).setdefault(name, _Seen())
        seen.lines += 1
        pci = found[0] if (found := _PCI.search(message)) else ""
        if pci not in seen.messages and len(seen.messages) < _DEVICES_MAX:
            seen.messages[pci] = clean(message)
        return subject

    def reboot(self, host: str) -> None:
        """Forget a node's messages: what still holds is logged again. Heat may have caused the reboot."""
        self._seen[host] = {name: s for name, s in self._seen.pop(host, {}).items() if name == "cpu.too_hot"}
        if not self._seen[host]:
            del self._seen[host]

    def among(self, others: Sequence[Diagnosis]) -> Iterator[Diagnosis]:
        """Yield the other diagnoses and these, without those that one of the other side explains."""
        unfit = {host for host, own in self._seen.items() if not own.keys().isdisjoint(CANNOT_START)}
        rules: dict[str, set[str]] = {}
        without_firmware: set[str] = set()
        for other in others:
            nodes = {str(event.get("node") or "") for event in other.events or [{}]}
            if other.kind == "gpu_init_failure" and not nodes & unfit and self._lacks_firmware(other):
                without_firmware |= nodes
            elif not (other.why.rule.startswith(EXPLAINED) and nodes <= unfit):
                yield other
            for node in nodes if other.why.rule not in _PASSING else ():
                rules.setdefault(node, set()).add(other.why.rule)
        for host, own in self._seen.items():
            for name, seen in own.items():
                if name == _NO_FIRMWARE and host not in without_firmware:
                    continue
                if not any(other.startswith(_EXPLAINED_BY.get(name, ())) for other in rules.get(host, ())):
                    yield _diagnosis(host, name, seen)

    def _lacks_firmware(self, failure: Diagnosis) -> bool:
        """Return whether a firmware file was missing for each GPU that did not start."""
        return all(
            (event.get("pci") or failure.pci)
            in self._seen.get(str(event.get("node") or ""), {}).get(_NO_FIRMWARE, _Seen()).messages
            for event in failure.events or [{}]
        )


def _diagnosis(host: str, name: str, seen: _Seen) -> Diagnosis:
    addresses = [pci for pci in seen.messages if pci] or [""]
    node = {"node": host} if host else {}
    events = [{"pci": pci or None, **node} for pci in addresses]
    return rule(
        name, seen.messages.values(), pci=addresses[0], count=len(events), lines=seen.lines, events=events
    )
