"""Read the versions of the node's driver, kernel and firmware."""

import re
from pathlib import Path


def versions(sysroot: Path, driver: str) -> dict[str, list[str]]:
    """Return the distinct versions of each component; "" stands for a GPU whose version is unreadable."""
    nvidia = [_read(path / "information") for path in sysroot.glob("proc/driver/nvidia/gpus/*")]
    amd = [_read(path / "vbios_version") for path in sysroot.glob("sys/bus/pci/drivers/amdgpu/*:*")]
    found = {
        "driver": [_read(sysroot / "sys/module/nvidia/version") or driver],
        "bios": [_read(sysroot / "sys/class/dmi/id/bios_version")],
        "vbios": ["".join(re.findall(r"Video BIOS:[ \t]*(\S+)", text)) for text in nvidia] + amd,
        "kernel": [_read(sysroot / "proc/sys/kernel/osrelease")],
    }
    return {name: sorted({text[:100] for text in texts}) for name, texts in found.items() if any(texts)}


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
