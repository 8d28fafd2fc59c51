"""Parse the errors of GPU tools that cannot work at all: no handle, driver or device, or a wrong version."""

import re

from gridagent.common.signals.nvidia import canonical_pci
from gridctl.diagnose.gpu.output import Verdict
from gridctl.diagnose.input.prefilter import Test, containing

#: Older drivers print the address, newer ones the index and then the address.
_HANDLE = re.compile(
    r"Unable to determine the device handle for (?:GPU|gpu) ?(?:(?P<index>[0-9]{1,3}): )?"
    r"(?:(?P<pci>[0-9A-Fa-f:.]{4,20}): {1,2})?(?P<why>.{1,200})"
)
_INFOROM = re.compile(r"WARNING: infoROM is corrupted at gpu ?(?P<pci>[0-9A-Fa-f:.]{0,20})")
_NVML = "Failed to initialize NVML: "
#: How a line begins -> its rule.
_ERRORS = {
    "NVIDIA-SMI has failed because it couldn": "smi.no_driver",
    "NVIDIA-SMI couldn't find libnvidia-ml": "smi.setup",
    f"{_NVML}Driver/library version mismatch": "smi.mismatch",
    f"{_NVML}Driver Not Loaded": "smi.no_driver",
    f"{_NVML}Timeout": "smi.no_driver",
    f"{_NVML}GPU is lost": "smi.lost",
    f"{_NVML}Unknown Error": "smi.container",
    f"{_NVML}GPU access blocked": "smi.setup",
    f"{_NVML}Insufficient Permissions": "smi.setup",
    f"{_NVML}Function Not Found": "smi.mismatch",
    "No devices were found": "smi.no_devices",
    "No devices found.": "smi.no_devices",
    "ERROR:root:Driver not initialized (amdgpu": "smi.no_driver",
    "ERROR:root:Unable to get devices, driver not initialized": "smi.no_driver",
    "NVML library version: ": "",
    "NVRM version: NVIDIA": "",
    "GCC version:  gcc": "",
    "Health monitor systems set successfully": "",
    "dmon was stopped due to receiving a signal": "",
}
_WORDS = ("Unable to determine the device handle", "WARNING: infoROM", *_ERRORS)
PREFILTER_TESTS: tuple[Test, ...] = tuple(map(containing, _WORDS))
_CONTAINED = re.compile(r"\b(?:docker|podman|nerdctl|kubectl|oc|crictl|ctr|enroot|singularity|apptainer) ")


def error_of(line: str, host: str, command: str) -> Verdict | None:
    """Return what an error line says, or None. A line that says nothing of its own has no rule."""
    text = line.strip()
    if not text.startswith(_WORDS):
        return None
    if match := _HANDLE.match(text):
        why = match["why"].lower()
        name = "smi.setup" if "permission" in why or "blocked" in why else "smi.no_handle"
        name = "smi.lost" if "is lost" in why else "recovery.reset" if "reset" in why else name
        index = int(match["index"]) if match["index"] else None
        return Verdict(rule=name, text=text, host=host, index=index, pci=canonical_pci(match["pci"] or ""))
    if match := _INFOROM.match(text):
        return Verdict(rule="smi.inforom", text=text, host=host, pci=canonical_pci(match["pci"]))
    found = next((name for begin, name in _ERRORS.items() if text.startswith(begin)), None)
    if found in ("smi.no_driver", "smi.no_devices") and _CONTAINED.search(command):
        found = "smi.container"
    return None if found is None else Verdict(rule=found, text=text, host=host)
