"""Create anonymous files in memory."""

import os


def memfd_create(name: str) -> int:
    """Return a new memfd's descriptor, like `os.memfd_create`, which conda-forge's Python lacks."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    close_on_exec = 1
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), close_on_exec)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
