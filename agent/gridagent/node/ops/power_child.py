"""`python -m gridagent.node.ops.power_child INDEX UUID WATTS`: set and print a power limit (0: keep it)."""

import sys

import pynvml as nvml

from gridagent.node.telemetry.gpu.nvidia_driver import load_nvml


def main(index: int, uuid: str, limit_mw: int) -> str:
    """Return the error text, or "" on success."""
    load_nvml()
    try:
        nvml.nvmlInit()
        gpu = nvml.nvmlDeviceGetHandleByIndex(index)
        if nvml.nvmlDeviceGetUUID(gpu) != uuid:
            return f"the GPU is no longer {uuid}: plan again"
        if limit_mw:
            least_mw, most_mw = nvml.nvmlDeviceGetPowerManagementLimitConstraints(gpu)
            if not least_mw <= limit_mw <= most_mw:
                return f"the limit must be between {least_mw / 1000:g} and {most_mw / 1000:g} W"
            nvml.nvmlDeviceSetPowerManagementLimit(gpu, limit_mw)
        print(nvml.nvmlDeviceGetPowerManagementLimit(gpu) / 1000)
    except nvml.NVMLError_NoPermission:
        return "setting a power limit requires root, and the agent is not running as root"
    except nvml.NVMLError as error:
        return f"NVML: {error}"
    return ""


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2], round(float(sys.argv[3]) * 1000)) or 0)
