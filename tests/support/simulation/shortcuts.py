"""Cheaper ways to the same results, for the few calls of which an hour has hundreds of thousands."""

import gc
import os
from pathlib import Path, PurePath

_READ_BYTES = 1 << 14


def install() -> None:
    """Change this interpreter for good. No seed's log depends on it."""
    PurePath.__truediv__ = _joined
    Path.read_bytes = _read_bytes
    gc.freeze()
    gc.set_threshold(50_000)


def _joined(path, name, join=PurePath.__truediv__, known={}):  # noqa: B006 - the cache
    key = type(path), str(path), name
    if (found := known.get(key)) is None:
        found = known[key] = join(path, name)
    return found


def _read_bytes(path) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        parts = [os.read(descriptor, _READ_BYTES)]
        while len(parts[-1]) == _READ_BYTES:
            parts.append(os.read(descriptor, _READ_BYTES))
        return b"".join(parts)
    finally:
        os.close(descriptor)
