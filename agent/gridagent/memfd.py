"""Make anonymous files in memory."""

import os


def memfd_create(name: str) -> int:
    """Return the descriptor of a new one, as `os.memfd_create` does; conda-forge's Python lacks that."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    close_on_exec = 1
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), close_on_exec)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
