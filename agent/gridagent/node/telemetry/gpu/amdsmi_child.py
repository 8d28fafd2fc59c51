"""Call AMD SMI: `python -m gridagent.node.telemetry.gpu.amdsmi_child ROOT LOST_S`. See `worker.py`."""

import sys
from pathlib import Path

from gridagent.node.telemetry.gpu.amdsmi_gpu import GpuReader
from gridagent.node.telemetry.gpu.worker import PackageMissing, ParentSocket, Unusable, serve


def _start(out: ParentSocket) -> tuple[str, list[GpuReader]]:
    try:
        import amdsmi
    except ImportError as error:
        raise PackageMissing("amdsmi is missing: pip install the version from the node's ROCm") from error
    except (
        KeyError,
        AttributeError,
    ) as error:  # the import looks up the library and every function
        reason = "libamd_smi.so is missing, or its release does not match amdsmi"
        raise Unusable(f"AMD SMI cannot be used: {reason}: {error}") from error
    try:
        amdsmi.amdsmi_init(amdsmi.AmdSmiInitFlags.INIT_AMD_GPUS)
        handles = amdsmi.amdsmi_get_processor_handles()
    except amdsmi.AmdSmiLibraryException as error:
        raise Unusable(f"AMD SMI cannot be used: {error.get_error_info()}") from error
    root, lost_s = Path(sys.argv[1]), float(sys.argv[2])
    return "", [GpuReader(amdsmi, index, handle, root, lost_s) for index, handle in enumerate(handles)]


if __name__ == "__main__":
    serve(_start)
