"""Parse lspci: which GPUs the bus has, and the links of GPUs, fabric adapters and NVMe drives.

A bridge, or a device for management, often has fewer lanes than it could use, so these are not judged. A GPU
lowers its link's speed when idle, but not its width.
"""

import re

import msgspec

from gridagent.common.signals.nvidia import canonical_pci
from gridctl.diagnose.gpu.nvml import ANY_SLOT
from gridctl.diagnose.gpu.output import Output
from gridctl.diagnose.input.prefilter import containing, like

_DEVICE = re.compile(
    r"(?P<domain>[0-9a-f]{4,8}:)?(?P<address>[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]) (?P<name>\w[^:]{1,80}: .+)"
)
_LINK = re.compile(
    r"\s*+Lnk(?P<which>Cap|Sta):\s.{0,20}?Speed (?P<speed>[0-9]{1,3}(?:\.[0-9])?|unknown)(?:GT/s)?"
    r"(?P<slow> \(downgraded\))?[^,]{0,20}, Width x(?P<width>[0-9]{1,2})(?P<narrow> \(downgraded\))?"
)
#: Requests that are not supported come from probing, on healthy machines too.
_UNCORRECTED = re.compile(
    r"\s*+(?:UESta|DevSta):.*\b(?:DLP|SDES|TLP|FCP|CmpltTO|RxOF|MalfTLP|ECRC|FatalErr)\+"
)
_DETAIL = re.compile(r"\t| {4}|\s*+(?:Lnk|Dev)(?:Cap|Ctl|Sta)[23]?:")
_KINDS = {
    "nvidia": re.compile(r"(?:3D|VGA compatible) controller.{0,8}: NVIDIA"),
    "gpu": re.compile(r"Processing accelerators|Display controller.{0,8}: Advanced Micro"),
    "adapter": re.compile(r"Infiniband|Fabric|Ethernet .{0,200}(?:Mellanox|BCM57[456]..\b|E810|Cassini)"),
    "drive": re.compile(r"Non-Volatile memory"),
}
_GONE = {"nvidia": "smi.rev_ff", "gpu": "amd.lost", "drive": "drive.lost"}
_WIDE_LANES = 8


class _Device(msgspec.Struct):
    pci: str = ""  #: "" in a fragment without the device's first line
    name: str = ""
    most: re.Match[str] | None = None
    now: re.Match[str] | None = None
    errors: str = ""
    passed_through: bool = False  #: a virtual machine owns it, so the host's driver does not list it
    silent: bool = False  #: reads return all ones

    @property
    def kind(self) -> str:
        return next((kind for kind, pattern in _KINDS.items() if pattern.match(self.name)), "")

    def verdicts(self) -> list[tuple[str, str]]:
        """Return the rules that apply, each with what was seen."""
        if self.silent:
            return [(_GONE.get(self.kind, "lspci.gone"), self.name)]
        if self.pci and not self.kind:
            return []
        return [*self._link(), *([("lspci.uncorrected", self.errors)] if self.errors else [])]

    def _link(self) -> list[tuple[str, str]]:
        now, most, kind = self.now, self.most, self.kind
        if now is None or now["width"] == "0":
            return []  # a virtual function has no link of its own
        seen = now[0].strip() + (f", of {most['speed']}GT/s and x{most['width']}" if most else "")
        if now["narrow"] or (most and int(now["width"]) < int(most["width"])):
            # Many boards give a drive, or a small GPU, half its lanes.
            usual = kind == "drive" or (ANY_SLOT.search(self.name) and int(now["width"]) >= _WIDE_LANES)
            wide = not usual and (kind or most is None or int(most["width"]) >= _WIDE_LANES)
            return [("lspci.narrow" if wide else "lspci.slow", seen)]
        if now["slow"] or (most and _speed(now) < _speed(most)):
            return [("lspci.slow" if kind in ("adapter", "drive") else "lspci.idle", seen)]
        return []


def _speed(link: re.Match[str]) -> float:
    return float("nan" if link["speed"] == "unknown" else link["speed"])


class Lspci(Output):
    """A line for each device, followed by indented details with -v."""

    BEGIN = re.compile(f"{_DEVICE.pattern}|{_LINK.pattern}")
    #: The first is a PCI address without its digits.
    TESTS = (like(r"\n::?\. "), containing("LnkCap:"), containing("LnkSta:"))

    def start(self) -> None:
        """Begin before the first device."""
        self._device: _Device | None = None

    def feed(self, line: str) -> bool:
        """Process one line."""
        if match := _DEVICE.match(line):
            self.end()
            pci = canonical_pci((match["domain"] or "0000:") + match["address"])
            self._device = _Device(pci, match["name"], silent="(rev ff)" in line)
        elif match := _LINK.match(line):
            if self._device is None or self._device.now is not None:
                self.end()
                self._device = _Device()
            setattr(self._device, "most" if match["which"] == "Cap" else "now", match)
        elif self._device is None:
            return False
        elif "!!! Unknown header type 7f" in line:
            self._device.silent = True
        elif line.strip() == "Kernel driver in use: vfio-pci":
            self._device.passed_through = True
        elif _UNCORRECTED.match(line):
            self._device.errors = line.strip()
        else:
            return "!!!" not in line and _DETAIL.match(line) is not None
        return True

    def end(self) -> None:
        """Report the current device."""
        device, self._device = self._device, None
        if device is None:
            return
        if device.kind == "nvidia" and not (device.silent or device.passed_through):
            self.verdict("lspci.listed", device.name, pci=device.pci)
        for rule, seen in device.verdicts() or [("lspci.well", "")]:
            self.verdict(rule, f"{device.pci} {seen}".strip(), pci=device.pci)
