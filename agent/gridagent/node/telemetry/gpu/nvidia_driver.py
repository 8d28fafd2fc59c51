"""Reach the host's NVIDIA driver from a container that no runtime has put it into.

`$GRIDAGENT_HOST_ROOT` leads to the host's files. NVML makes the device files that a container lacks.
"""

import contextlib
import ctypes
import os
import platform

#: Where NVIDIA's GPU Operator mounts its driver's container.
_OPERATOR = "run/nvidia/driver"
#: That container writes this once its driver works, and removes it before it stops.
_READY = "run/nvidia/validations/.driver-ctr-ready"
_LIBRARY = "libnvidia-ml.so.1"
_MULTIARCH = f"usr/lib/{platform.machine()}-linux-gnu"
_FOLDERS = ("usr/lib64", _MULTIARCH, f"{_MULTIARCH}/nvidia/current", "home/kubernetes/bin/nvidia/lib64")


def why_closed() -> str:
    """Return why NVML must not be open now, or "". While it is, the kernel cannot unload the driver."""
    if _libraries(_OPERATOR) and not os.path.exists(_on_host(_READY)):
        return "NVML is closed while the GPU Operator's driver container starts or stops"
    return ""


def load_nvml() -> None:
    """Load the library, if the host has one. nvidia-ml-py then gets this one when it asks by name."""
    # The operator's comes first: one that a runtime has put here stays old after an upgrade.
    for path in (*_libraries(_OPERATOR), _LIBRARY, *_libraries("")):
        with contextlib.suppress(OSError):
            ctypes.CDLL(path)
            return


def _libraries(root: str) -> list[str]:
    return [path for folder in _FOLDERS if os.path.exists(path := _on_host(root, folder, _LIBRARY))]


def _on_host(*parts: str) -> str:
    host = os.environ.get("GRIDAGENT_HOST_ROOT")
    return os.path.join(host, *parts) if host else ""
