"""Set environment variables in a process whose other threads may be reading theirs.

To add a variable, glibc before 2.41 reallocates the array `environ`. A thread that is inside `getenv` then
reads freed memory, and the process dies with SIGSEGV. Threads of torch call `getenv` during each step.
Replacing a variable's value is safe. So a new variable first gets its entry in an array that is never freed.
"""

import ctypes
import os
import threading
from collections.abc import Mapping
from typing import Any

_FREE_ENTRIES = 64

_libc = ctypes.PyDLL(None)  # its calls keep the GIL, which the script's own `os.putenv` needs
_libc.getenv.restype = _libc.strdup.restype = _libc.calloc.restype = ctypes.c_void_p
_libc.calloc.argtypes = (ctypes.c_size_t, ctypes.c_size_t)
#: Two views of C's `environ`: the array's address, and its entries.
_address = ctypes.c_void_p.in_dll(_libc, "environ")
_entries = ctypes.POINTER(ctypes.c_void_p).in_dll(_libc, "environ")
#: How many entries each of our arrays can take, by its address.
_capacities: dict[int | None, int] = {}
_adding = threading.Lock()


def set_variables(values: Mapping[str, str]) -> None:
    """Do what `os.environ.update` does."""
    with _adding:
        for name, value in values.items():
            if _libc.getenv(os.fsencode(name)) is None:
                _append(os.fsencode(f"{name}={value}"))
            os.environ[name] = value


def _append(entry: bytes) -> None:
    present: list[Any] = []
    while _address.value and (pointer := _entries[len(present)]):
        present.append(pointer)
    if len(present) >= _capacities.get(_address.value, 0):
        capacity = len(present) + _FREE_ENTRIES
        # C's memory, since exit handlers still read variables after Python has freed its own.
        address = _libc.calloc(capacity + 1, ctypes.sizeof(ctypes.c_void_p))
        (ctypes.c_void_p * len(present)).from_address(address)[:] = present
        _capacities[address] = capacity
        _address.value = address
    _entries[len(present)] = _libc.strdup(entry)
